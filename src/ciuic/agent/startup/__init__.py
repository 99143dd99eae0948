"""What precedes training: preflight checks, network selection and data staging."""
