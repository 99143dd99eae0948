"""Where a rank's time goes, and what it was doing when it failed."""
