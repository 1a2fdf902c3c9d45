"""This checkout beside earlier commits of hpctrain."""
