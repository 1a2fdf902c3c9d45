"""Steps on NumPy: a factory's model beside the built-in one, and a script with `Run` beside one with mpi4py."""
