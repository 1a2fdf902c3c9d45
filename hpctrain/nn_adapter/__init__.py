"""Connects models of `hpctrain.nn` and their optimizers to the strategies, as `parallel/adapters/` does for torch."""
