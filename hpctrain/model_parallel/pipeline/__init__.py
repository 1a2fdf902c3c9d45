"""Pipeline parallelism: each rank computes one stage of the model, and sends its outputs to the next."""
