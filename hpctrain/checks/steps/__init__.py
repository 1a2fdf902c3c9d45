"""Warns of ordinary mistakes in models, batches and logged values."""
