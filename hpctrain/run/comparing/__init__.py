"""What `run/resume_check.py` compares: fingerprints of variables, and the step after a save."""
