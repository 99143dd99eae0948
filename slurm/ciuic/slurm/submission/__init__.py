"""Creating a run and submitting its attempts through submitit."""
