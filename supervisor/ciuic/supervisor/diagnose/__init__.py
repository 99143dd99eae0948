"""`ciuic diagnose`: the cause of a failure, from log files alone."""
