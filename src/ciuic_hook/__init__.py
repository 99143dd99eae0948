"""The start-up hook in users' Python processes. Standard library only, Python 3.9 or later."""
