"""Differential privacy in a run: its budget, and the steps of a user's loop."""
