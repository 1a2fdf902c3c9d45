"""Encryption and its keys, permissions of files, and signatures."""
