"""The memory that a pretrained job needs on each GPU, from the config of its model alone."""
