"""Timing: how the time of steps and passes is spent."""
