"""The rank runtime: recovery code that every rank shares. The built-in trainer and `adapters` connect loops to it."""
