"""Compares data sets between ranks, and with those of a checkpoint."""
