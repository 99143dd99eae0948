"""Any program that imports torch."""
