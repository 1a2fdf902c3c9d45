"""Metrics of a whole data set that are no means over its samples, such as F1 and AUROC."""
