"""Data parallelism: ranks compute different samples, and a strategy combines their gradients or weights."""
