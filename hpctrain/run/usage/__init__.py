"""What a run uses besides time: energy and floating-point operations, and the load of other programs."""
