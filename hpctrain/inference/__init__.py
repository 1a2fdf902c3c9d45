"""The commands `evaluate` and `predict`, which use a trained run without changing it."""
