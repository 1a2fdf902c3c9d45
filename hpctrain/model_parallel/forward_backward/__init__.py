"""`forward_backward` and `predict`: the passes of a user's loop on any mesh, and the checks of its loss."""
