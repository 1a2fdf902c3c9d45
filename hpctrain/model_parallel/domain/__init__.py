"""Domain parallelism: each rank computes some rows of every image, or some positions of every sequence."""
