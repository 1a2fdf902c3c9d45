"""The run directory: the names of its files, finding runs, and following a file that grows."""
