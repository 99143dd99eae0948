"""Translation of a DeepSpeed JSON file into recipe settings. `contract.config.feed` is the entry point."""
