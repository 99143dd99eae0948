"""One module for each library that the hook instruments, imported right after that library."""
