"""Schedules: which rank computes what in a training step, and in which order, as data. They need no communication."""
