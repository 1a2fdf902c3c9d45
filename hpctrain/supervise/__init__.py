"""`python -m hpctrain.supervise`: starts the ranks of a run, and starts them again after a failure."""
