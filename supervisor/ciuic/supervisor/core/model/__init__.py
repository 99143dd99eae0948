"""The values that detection and policy work on."""
