"""The matrix products of cuBLAS, by NumPy. Matrices are stored by columns, and the factors are always 1 and 0."""

import ctypes

import numpy as np

from cupy_on_host.counts import LAUNCHES, MOVED

CUBLAS_OP_N, CUBLAS_OP_T, CUBLAS_OP_C = range(3)
CUBLAS_GEMM_DEFAULT, CUBLAS_GEMM_DEFAULT_TENSOR_OP = -1, 99
CUBLAS_COMPUTE_32F, CUBLAS_COMPUTE_32F_PEDANTIC, CUBLAS_COMPUTE_64F, CUBLAS_COMPUTE_64F_PEDANTIC = range(68, 72)
CUBLAS_COMPUTE_32F_FAST_16F, CUBLAS_COMPUTE_32F_FAST_16BF, CUBLAS_COMPUTE_32F_FAST_TF32 = 74, 75, 77
_DTYPES = {0: np.dtype("float32"), 1: np.dtype("float64")}  # by cudaDataType


def create():
    return 1


def destroy(handle):
    pass


def getVersion(handle):
    return 130400


def gemmEx(handle, ta, tb, m, n, k, one, a, kind, lda, b, kind_b, ldb, zero, c, kind_c, ldc, *options):
    _multiply(_DTYPES[kind], (ta, tb), (m, n, k), (lda, ldb, ldc), [(a, b, c)])


def gemmStridedBatchedEx(
    handle, ta, tb, m, n, k, one, a, kind, lda, sa, b, kind_b, ldb, sb, zero, c, kind_c, ldc, sc, count, *options
):
    offsets = range(0, count * _DTYPES[kind].itemsize, _DTYPES[kind].itemsize)
    addresses = [(a + offset * sa, b + offset * sb, c + offset * sc) for offset in offsets]
    _multiply(_DTYPES[kind], (ta, tb), (m, n, k), (lda, ldb, ldc), addresses)


def sgemmBatched(handle, ta, tb, m, n, k, one, a, lda, b, ldb, zero, c, ldc, count, kind=0):
    tables = [(ctypes.c_ssize_t * count).from_address(table) for table in (a, b, c)]
    _multiply(_DTYPES[kind], (ta, tb), (m, n, k), (lda, ldb, ldc), [*zip(*tables, strict=True)])


def dgemmBatched(*arguments):
    sgemmBatched(*arguments, kind=1)


def _multiply(dtype, transposed, sizes, leads, addresses):
    m, n, k = sizes
    LAUNCHES["product"] += 1
    MOVED[0] += len(addresses) * dtype.itemsize * (m * k + k * n + m * n)
    for a, b, c in addresses:
        left, right = _matrix(dtype, a, m, k, leads[0], transposed[0]), _matrix(dtype, b, k, n, leads[1], transposed[1])
        with np.errstate(all="ignore"):
            _matrix(dtype, c, m, n, leads[2], False)[...] = left @ right


def _matrix(dtype, address, rows, columns, lead, is_transposed):
    if is_transposed:
        return _matrix(dtype, address, columns, rows, lead, False).T
    assert lead >= max(1, rows), "CUBLAS_STATUS_INVALID_VALUE"
    memory = (ctypes.c_char * (dtype.itemsize * lead * columns)).from_address(address)
    return np.ndarray((rows, columns), dtype, memory, strides=(dtype.itemsize, dtype.itemsize * lead))
