"""Choosing the network interfaces and HCAs of a node."""
