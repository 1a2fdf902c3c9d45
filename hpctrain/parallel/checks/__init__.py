"""Checks that ranks agree: on the model, its weights, their samples, and their place in the program."""
