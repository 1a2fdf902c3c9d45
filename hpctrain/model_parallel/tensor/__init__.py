"""Tensor parallelism: each rank has a part of the layers. Placements, their rules and checks, and the split layers."""
