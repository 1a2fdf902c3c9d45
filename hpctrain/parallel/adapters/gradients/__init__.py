"""The gradients of a torch module: their buffers, and what a loop sees as `p.grad`."""
