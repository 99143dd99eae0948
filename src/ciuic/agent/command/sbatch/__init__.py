"""The agent's side of a batch job whose command starts its own steps with srun."""
