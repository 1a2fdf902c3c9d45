"""One typed record for each kind of layer: how it is built for each engine, and its rule for each axis of the mesh.

`spec.py` says what a record is. A model is a list of records: `split.py` applies their rules, and `blocks.py` builds
the layers of a rank. The code that computes is in `nn/`, `model_parallel/tensor/` and `model_parallel/domain/`.
"""
