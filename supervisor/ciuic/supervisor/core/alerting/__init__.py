"""Alert content, grouping and delivery order."""
