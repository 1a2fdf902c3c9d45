"""Runs a script that opens no run of its own: see docs/unchanged_scripts.md."""
