"""The real CuPy wheel without a GPU: its Python, its Cython and the kernels that it generates, run on the host.

    PYTHONPATH=tests/without_gpu/cupy_on_host/autoload python -m hpctrain.train model.engine=cupy

`make test-features` installs the wheel into .venv/cupy-wheel. `cuda_api` replaces CUDA, `blas` cuBLAS, `rand` cuRAND,
and `compiler` gives the kernels to g++. `counts` has what a GPU would have done, and `nvrtc` compiles the same kernels
for real GPUs.

One thread runs each kernel at once, so no race shows: the stand-in beside this folder checks streams and NCCL. Missing
are CUB, Thrust (sorting), cuSOLVER, float16 and complex numbers.
"""
