"""The memory that a recipe needs and the memory that its job gets, computed without torch."""
