"""Reporters: each receives the same records of a run, and displays or stores them."""
