"""Support for processes and programs of earlier releases."""
