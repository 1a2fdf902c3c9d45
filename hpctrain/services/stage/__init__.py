"""Staging: copies the files that a job reads at its start to its nodes, once (`run.stage = "node"`).

    shared file system ──> rank 0 ──broadcast──> first rank of each node ──> <run.stage_dir>/hpctrain-<user>/

Without staging every rank searches and reads every module and library on a shared file system: a few thousand files a
rank with torch. With staging only rank 0 reads them, as one archive if it was packed before. The modules that staging
itself needs (Python, MPI, NumPy, the settings) are still read from the shared file system; torch, all later imports and
the data are read from the node.
"""
