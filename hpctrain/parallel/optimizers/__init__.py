"""Optimizers beyond those of torch that update each element: which meshes they allow, closures, and modes."""
