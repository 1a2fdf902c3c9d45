"""Gossip: each rank makes its own steps, and mixes its weights with those of its neighbours."""
