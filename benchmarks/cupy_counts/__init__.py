"""Launches, bytes and waits of a step of the CuPy engine, beside torch."""
