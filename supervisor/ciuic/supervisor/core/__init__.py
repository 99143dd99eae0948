"""Pure decision logic: no I/O and no clocks."""
