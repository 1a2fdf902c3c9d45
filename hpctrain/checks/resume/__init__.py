"""Compares a resumed program with its save, and names the state that it has lost."""
