"""Events, failures and labels as text for people."""
