"""Saving and loading a model and its optimizers in the loop of a user: `state_dict`, and the methods of torch."""
