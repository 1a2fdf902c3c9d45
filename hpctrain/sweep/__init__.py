"""`hpctrain sweep`, which trains a grid of runs side by side, and the tables and page of `hpctrain compare`."""
