"""Robustness tests of the readers of files: `make fuzz`, and tests/unit/test_fuzz.py."""
