"""Published results, run with hpctrain on real data."""
