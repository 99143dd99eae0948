"""Where prepared data is stored and in which order it is read."""
