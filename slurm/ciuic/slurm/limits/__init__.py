"""Compares what a job requests with what its partition, QOS and account allow."""
