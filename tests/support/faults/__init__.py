"""Runs that are disturbed and must end with the same bits: `moments.py` around saves, `soak.py` for a long time."""
