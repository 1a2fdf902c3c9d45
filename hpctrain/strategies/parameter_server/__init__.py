"""Parameter server: servers hold and update the weights; workers push gradients to them, and pull weights.

Li et al. 2014, "Scaling distributed machine learning with the parameter server" (OSDI).
"""
