"""Records to token shards: tokenizers, chat templates, splits, parallel encoding and resumable output."""
