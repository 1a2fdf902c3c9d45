"""How the loaders of a run read their batches."""
