"""What a run saves in its checkpoints, and when."""
