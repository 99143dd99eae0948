"""Starting, monitoring and stopping worker processes."""
