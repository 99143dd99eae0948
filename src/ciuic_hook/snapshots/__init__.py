"""A script's snapshots, from the step that takes one to the start that loads it. Begin with `interface`."""
