"""Follows a script through its loops and loaders, so that it is saved where it can be resumed."""
