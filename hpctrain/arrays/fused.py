"""Functions that are a NumPy formula on the host, and a few kernels on CuPy.

CuPy launches a kernel for each operator of a formula, and each of them passes over the memory. A fused kernel does it
all in one pass. The formula stays its specification, and serves all other arrays. CuPy compiles a kernel at its first
use, and keeps it in its cache.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, wraps
from typing import Any, TypeVar, cast

from hpctrain.arrays.library import dtype_name, namespace_of, package_of

Formula = TypeVar("Formula", bound=Callable[..., Any])

USES_KERNELS = True
"""Tests and benchmarks turn it off, so that CuPy runs the formulas."""
_PREAMBLE = """
#include <cupy/math_constants.h>
struct Pair {
    T first, second;
    __device__ Pair(T first = 0, T second = 0) : first(first), second(second) {}
    __device__ Pair operator+(const Pair& other) const { return Pair(first + other.first, second + other.second); }
};
"""


def fused(kernels: Callable[..., Any]) -> Callable[[Formula], Formula]:
    """Call `kernels` in place of the formula if the first argument is CuPy's, and all arrays have float32 or float64.

    Keyword arguments, such as the array library, are for the formula alone.
    """

    def decorate(formula: Formula) -> Formula:
        @wraps(formula)
        def call(*arguments: Any, **options: Any) -> Any:
            if package_of(arguments[0]) == "cupy" and _suit_kernels(arguments):
                return kernels(*arguments)
            return formula(*arguments, **options)

        return cast(Formula, call)

    return decorate


def _suit_kernels(arguments: Sequence[Any]) -> bool:
    """Arrays of int64 are indices and keys."""
    dtypes = {dtype_name(array.dtype) for array in arguments if package_of(array)} - {"int64"}
    is_float = dtypes == {dtype_name(arguments[0].dtype)} <= {"float32", "float64"}
    return is_float and USES_KERNELS


@dataclass
class Elementwise:
    """A `cupy.ElementwiseKernel` whose results have the memory order of its first argument, as NumPy's have.

    CuPy's own results are in C order, whatever that of the operands. Outputs that follow the inputs change in place.
    """

    name: str
    inputs: str
    outputs: str
    code: str
    preamble: str = ""
    _kernels: dict[str, Any] = field(default_factory=dict, init=False)  # by their constants

    def kernel(self, **sizes: int) -> Any:
        """For code with `raw` inputs, which finds its index in each axis of the outputs in `_ind.get()`.

        `sizes` are constants in the code, because a GPU has no instruction that divides integers. Each combination is
        compiled, so the number of samples must not be among them.
        """
        constants = "".join(f"constexpr auto {name} = {size};\n" for name, size in sizes.items())
        if constants not in self._kernels:
            import cupy

            code = self.inputs, self.outputs, self.code, f"hpctrain_{self.name}"
            preamble = f"#include <cupy/math_constants.h>\n{constants}{self.preamble}"
            merges_axes = not self.inputs.startswith("raw ")
            self._kernels[constants] = cupy.ElementwiseKernel(*code, reduce_dims=merges_axes, preamble=preamble)
        return self._kernels[constants]

    def __call__(self, first: Any, *others: Any) -> Any:
        """The output, or a tuple of several. No array has more dimensions than the first."""
        if first.flags.c_contiguous:
            return self.kernel()(first, *others)
        order = sorted(range(first.ndim), key=lambda axis: -abs(first.strides[axis]))
        back = [order.index(axis) for axis in range(first.ndim)]
        results = self.kernel()(*(_in_order(argument, order) for argument in (first, *others)))
        if isinstance(results, tuple):
            return tuple(result.transpose(back) for result in results)
        return results.transpose(back)


def _in_order(argument: Any, order: Sequence[int]) -> Any:
    if not package_of(argument):
        return argument
    return argument[(None,) * (len(order) - argument.ndim)].transpose(order)


@dataclass
class Reduction:
    """A `cupy.ReductionKernel` along the last axis, by default a sum. With two outputs it sums a `Pair`.

    `term` is computed for each element. `result` assigns the outputs from the total `a`.
    """

    name: str
    inputs: str
    outputs: str
    term: str
    result: str
    combine: str = "a + b"
    start: str = "0"

    @cached_property
    def _kernel(self) -> Any:
        import cupy

        code = self.inputs, self.outputs, self.term, self.combine, self.result, self.start
        total = "Pair" if "," in self.outputs else "T"
        return cupy.ReductionKernel(*code, f"hpctrain_{self.name}", reduce_type=total, preamble=_PREAMBLE)

    def __call__(self, first: Any, *others: Any) -> Any:
        """The output, or a tuple of two, with a last axis of 1. `first` has the whole shape."""
        kept = [*first.shape[:-1], 1]
        outputs = [namespace_of(first).empty(kept, first.dtype) for _ in self.outputs.split(",")]  # CuPy returns one
        self._kernel(first, *others, *outputs, axis=-1, keepdims=True)
        return tuple(outputs) if len(outputs) > 1 else outputs[0]


@fused(Elementwise("add", "T x, T other", "T y", "y = x + other"))
def add(x: Any, other: Any) -> Any:
    """The sum, in the memory order of `x`."""
    return x + other


@fused(Elementwise("multiply", "T x, T other", "T y", "y = x * other"))
def multiply(x: Any, other: Any) -> Any:
    """The product, in the memory order of `x`."""
    return x * other
