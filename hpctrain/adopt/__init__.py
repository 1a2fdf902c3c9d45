"""Runs a script that does not import hpctrain as a run: see docs/unchanged_scripts.md."""
