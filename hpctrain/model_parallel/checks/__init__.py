"""Checks that the ranks which divide a model agree: on its results, their samples, and their place in the program."""
