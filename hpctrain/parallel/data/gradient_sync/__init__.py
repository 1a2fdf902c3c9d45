"""Gradient synchronisation: how the gradients of the ranks are combined."""
