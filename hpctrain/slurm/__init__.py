"""Slurm: batch scripts, site profiles, and the queue."""
