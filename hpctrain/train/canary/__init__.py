"""The canary: a checkpoint records what its model computed for a few samples, and later commands compare."""
