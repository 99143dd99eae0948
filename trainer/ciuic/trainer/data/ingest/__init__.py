"""Reading source files: discovery, compression, text encodings, file formats and record layouts."""
