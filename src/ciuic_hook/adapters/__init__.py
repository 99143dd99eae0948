"""One folder for each library that the hook instruments, one for `keep` loops, and what they share."""
