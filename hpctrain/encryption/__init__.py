"""Authenticated encryption of files, and their keys: see docs/encryption.md."""
