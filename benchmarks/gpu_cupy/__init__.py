"""Step times of the CuPy engine on a real GPU."""
