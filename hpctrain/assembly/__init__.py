"""Applies a mesh of any size to a model, and makes the passes of its steps.

It serves jobs, `forward_backward`, and loops that divide their model. A model without a pipeline is one stage.
"""
