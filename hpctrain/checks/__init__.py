"""Checks of a user's program. They only look at it, and with `run.checks=false` nothing here is imported."""
