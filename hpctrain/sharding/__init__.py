"""`parallel.shard`: each replica keeps only a part of the optimizer state, the gradients or the weights."""
