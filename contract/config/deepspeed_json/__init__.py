"""Translation of a DeepSpeed JSON file into recipe settings. `contract.config.deepspeed_json.apply` is the entry point."""
