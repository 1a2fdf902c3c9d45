"""The data-parallel strategies other than all_reduce, and its variant with a fixed order of summation."""
