"""The files of a run, and the messages between its processes."""
