"""`checkpoint.backup`: verified copies of the checkpoints of a run, in a second folder or at a URL."""
