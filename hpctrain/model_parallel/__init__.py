"""Ranks divide a model: the axes pipeline, tensor, domain and experts. Plain replicas load nothing of it."""
