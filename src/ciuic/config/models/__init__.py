"""What can be known about a published model without torch: its files, size and tokenizer."""
