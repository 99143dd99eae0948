"""Which nodes a run uses: placement, exclusion, spares and running on fewer."""
