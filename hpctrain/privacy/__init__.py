"""Differentially private training (DP-SGD): sampling, clipping, noise and the budget. See docs/privacy.md."""
