"""Translation of a DeepSpeed JSON file into recipe settings, starting at `apply`."""
