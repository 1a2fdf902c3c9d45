"""Runs a user's torch module to learn about it: deferred initialisation, recorded passes, snapshots, nests."""
