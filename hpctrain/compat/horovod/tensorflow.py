"""The API of `horovod.tensorflow` for TensorFlow 2: `import hpctrain.compat.horovod.tensorflow as hvd`.

Tensors are sent as NumPy arrays: immediately in eager loops, and whenever it runs in a `tf.function`, but not if XLA
compiles it. For Keras models see `keras.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

import numpy as np
import tensorflow as tf

from hpctrain.comm.background import HOW_TO_GET_THREADS, limited_thread_level
from hpctrain.compat.horovod import operations
from hpctrain.compat.horovod.negotiation import HorovodInternalError as HorovodInternalError
from hpctrain.compat.horovod.operations import barrier as barrier
from hpctrain.compat.horovod.operations import join as join
from hpctrain.compat.horovod.process_sets import ProcessSet as ProcessSet
from hpctrain.compat.horovod.process_sets import add_process_set as add_process_set
from hpctrain.compat.horovod.process_sets import cross_rank as cross_rank
from hpctrain.compat.horovod.process_sets import cross_size as cross_size
from hpctrain.compat.horovod.process_sets import global_process_set as global_process_set
from hpctrain.compat.horovod.process_sets import init as init
from hpctrain.compat.horovod.process_sets import is_initialized as is_initialized
from hpctrain.compat.horovod.process_sets import local_rank as local_rank
from hpctrain.compat.horovod.process_sets import local_size as local_size
from hpctrain.compat.horovod.process_sets import rank as rank
from hpctrain.compat.horovod.process_sets import remove_process_set as remove_process_set
from hpctrain.compat.horovod.process_sets import shutdown as shutdown
from hpctrain.compat.horovod.process_sets import size as size
from hpctrain.compat.horovod.process_sets import start_timeline as start_timeline
from hpctrain.compat.horovod.process_sets import stop_timeline as stop_timeline
from hpctrain.compat.horovod.process_sets import world_group
from hpctrain.compat.horovod.reduce_op import ReduceOp, Reduction, named_op
from hpctrain.errors import EnvironmentProblem

T = TypeVar("T")
Tensors = Sequence[Any]
Average, Sum, Adasum, Min, Max, Product = ReduceOp

_HALVES = tf.float16, tf.bfloat16


class Compression:
    """The values for the argument `compression`: `Compression.none` and `Compression.fp16`.

    fp16 rounds the numbers, but the sums are still sent in float32.
    """

    none = None
    fp16 = tf.float16


def allreduce(
    tensor: Any,
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Combine a tensor over all ranks, by default to its average. Gradients flow back through the result.

    Args:
        tensor: the numbers of this rank, with the same shape and dtype on all ranks. For an `IndexedSlices`, the result
            has the slices of all ranks, and `op` must be Sum or Average.
        average: an older form of `op`: True means Average, and False means Sum.
        device_dense, device_sparse: have no effect, because tensors are sent through host memory.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        op: Average (the default), Sum, Adasum, Min, Max or Product.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A new tensor.
    """
    how = compression, named_op(op, average), prescale_factor, postscale_factor, process_set
    return _all_reduced([tensor], name, *how)[0]


def grouped_allreduce(
    tensors: Tensors,
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    name: str | None = None,
) -> list[Any]:
    """Combine several tensors over all ranks, as `allreduce` does, and send them together.

    Args:
        tensors: a list of tensors, with the same length, shapes and dtypes on all ranks.
        average: an older form of `op`: True means Average, and False means Sum.
        device_dense, device_sparse: have no effect, because tensors are sent through host memory.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        op: Average (the default), Sum, Adasum, Min, Max or Product.
        prescale_factor, postscale_factor: multiply the numbers before and after they are combined.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.

    Returns:
        A list of new tensors.

    Raises HorovodInternalError on all ranks if they submit different operations with the same name. Inside a
    `tf.function`, TensorFlow raises its own error instead.
    """
    how = compression, named_op(op, average), prescale_factor, postscale_factor, process_set
    return _all_reduced(tensors, name, *how)


def _all_reduced(
    tensors: Tensors,
    name: str | None,
    compression: Any,
    op: ReduceOp,
    prescale: float,
    postscale: float,
    process_set: ProcessSet,
) -> list[Any]:
    sparse = {place: its for place, its in enumerate(tensors) if isinstance(its, tf.IndexedSlices)}
    if sparse and not op.is_sum:
        raise ValueError(f"IndexedSlices cannot be reduced with op={op.name}: use Sum or Average, or sparse_as_dense")
    reduction = Reduction(op, len(process_set.ranks), prescale, postscale)
    dense = [tf.convert_to_tensor(its) for place, its in enumerate(tensors) if place not in sparse]
    done = iter(_combined(dense, name, compression, reduction, process_set) if dense else ())
    return [
        _gathered(sparse[place], name and f"{name}.{place}", reduction, process_set) if place in sparse else next(done)
        for place in range(len(tensors))
    ]


def _combined(
    tensors: Tensors, name: str | None, compression: Any, reduction: Reduction, process_set: ProcessSet
) -> Tensors:
    def compute(arrays: list[np.ndarray]) -> list[np.ndarray]:
        for array in arrays:
            if reduction.prescale != 1:
                array[...] = array * reduction.prescale
        operations.all_reduce(arrays, reduction, name, process_set)
        return arrays

    @tf.custom_gradient  # type: ignore[untyped-decorator]
    def combined(*tensors: Any) -> Any:
        def gradient(*of_results: Any) -> Any:
            if not reduction.op.is_sum:
                raise NotImplementedError(f"allreduce with op={reduction.op.name} has no gradient: use Average or Sum")
            return _combined(of_results, None, Compression.none, reduction, process_set)

        rounded = [
            its if compression is None or not its.dtype.is_floating else tf.cast(its, compression) for its in tensors
        ]
        results = _on_host(compute, rounded, [its.shape for its in tensors])
        return [tf.cast(result, its.dtype) for result, its in zip(results, tensors, strict=True)], gradient

    return combined(*tensors)  # type: ignore[no-any-return]


def _gathered(slices: Any, name: str | None, reduction: Reduction, process_set: ProcessSet) -> Any:
    """The sum of sparse rows over ranks: the rows of all ranks, some of which may appear twice."""
    values, indices = (
        allgather(part, name and f"{name}.{kind}", process_set)
        for kind, part in (("values", slices.values), ("indices", slices.indices))
    )
    factor = reduction.prescale * reduction.postscale / (reduction.num_ranks if reduction.op is Average else 1)
    return tf.IndexedSlices(values * tf.cast(factor, values.dtype), indices, slices.dense_shape)


def allgather(tensor: Any, name: str | None = None, process_set: ProcessSet = global_process_set) -> Any:
    """Concatenate the tensors of all ranks along the first axis. No gradient flows back.

    Args:
        tensor: the rows of this rank. Only the length of the first axis may differ between ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A new tensor.
    """

    def compute(arrays: list[np.ndarray]) -> list[np.ndarray]:
        return operations.all_gather(arrays, name, process_set)

    tensor = tf.convert_to_tensor(tensor)
    (gathered,) = _without_gradient("allgather", compute, [tensor], [tf.TensorShape([None, *tensor.shape[1:]])])
    return gathered


def broadcast(
    tensor: Any, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Any:
    """Give every rank a copy of the tensor of one rank. No gradient flows back.

    Args:
        tensor: on `root_rank`, the numbers to send. On the other ranks, a tensor of the same shape and dtype.
        root_rank: the rank that sends, by its number in the whole job.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A new tensor.
    """

    def compute(arrays: list[np.ndarray]) -> list[np.ndarray]:
        operations.broadcast(arrays, root_rank, name, process_set)
        return arrays

    tensor = tf.convert_to_tensor(tensor)
    (received,) = _without_gradient("broadcast", compute, [tensor], [tensor.shape])
    return received


def broadcast_variables(variables: Iterable[Any], root_rank: int, process_set: ProcessSet = global_process_set) -> None:
    """Copy the values of the variables of one rank to all other ranks.

    Args:
        variables: the variables, such as `model.variables` or `optimizer.variables`.
        root_rank: the rank that sends, by its number in the whole job.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
    """

    def compute(arrays: list[np.ndarray]) -> list[np.ndarray]:
        operations.broadcast(arrays, root_rank, None, process_set)
        return arrays

    listed = list(variables)
    own = [tf.convert_to_tensor(variable) for variable in listed]
    for variable, received in zip(listed, _on_host(compute, own, [its.shape for its in own]), strict=True):
        variable.assign(received)


def broadcast_object(obj: T, root_rank: int = 0) -> T:
    """Send a Python object from one rank to all ranks. All ranks of the job must call this.

    Args:
        obj: an object that can be pickled.
        root_rank: the rank that sends.

    Returns:
        The object of `root_rank`.
    """
    return allgather_object(obj)[root_rank]


def allgather_object(obj: T) -> list[T]:
    """Collect a Python object from each rank, on all ranks. All ranks of the job must call this.

    Args:
        obj: an object that can be pickled.

    Returns:
        A list of the objects, in the order of the ranks.
    """
    comm = world_group().comm
    return [own for _, own in comm.gather_objects((comm.rank, obj))]  # equal objects stay separate ones


class DistributedGradientTape:
    """A `tf.GradientTape` whose method `gradient` combines the gradients of all ranks.

    Write `with hvd.DistributedGradientTape(tape) as tape:`, or wrap the tape after its `with` block.

    Args:
        gradtape: the `tf.GradientTape` to wrap.
        device_dense, device_sparse: have no effect, because tensors are sent through host memory.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        sparse_as_dense: whether sparse gradients are sent as dense tensors.
        op: how the gradients are combined.
        gradient_predivide_factor: with Average, gradients are divided by this factor before the sum over the ranks, and
            multiplied by it afterwards.
        num_groups, groups: have no effect, because all gradients are sent together.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
    """

    def __init__(
        self,
        gradtape: Any,
        device_dense: str = "",
        device_sparse: str = "",
        compression: Any = Compression.none,
        sparse_as_dense: bool = False,
        op: ReduceOp = Average,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: Any = None,
        process_set: ProcessSet = global_process_set,
    ) -> None:
        self._tape = gradtape
        self._sparse_as_dense = sparse_as_dense
        factor = gradient_predivide_factor
        self._how = compression, op, 1 / factor, factor, process_set

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tape, name)

    def __enter__(self) -> DistributedGradientTape:
        self._tape.__enter__()
        return self

    def __exit__(self, *failure: object) -> None:
        self._tape.__exit__(*failure)

    def gradient(self, target: Any, sources: Any, output_gradients: Any = None) -> Any:
        """Compute gradients, and combine them over the ranks. All ranks must make these calls in the same order.

        Args:
            target, sources, output_gradients: as in `tf.GradientTape.gradient`.

        Returns:
            The combined gradients, with the structure of `sources`.
        """
        return reduce_gradients(
            self._tape.gradient(target, sources, output_gradients), self._sparse_as_dense, *self._how
        )


def reduce_gradients(gradients: Any, sparse_as_dense: bool, *how: Any) -> Any:
    """Gradients of this rank, in any nested structure and possibly with None, combined over ranks."""
    flat = tf.nest.flatten(gradients)
    there = [
        tf.convert_to_tensor(its) if sparse_as_dense and isinstance(its, tf.IndexedSlices) else its
        for its in flat
        if its is not None
    ]
    reduced = iter(_all_reduced(there, None, *how))
    return tf.nest.pack_sequence_as(gradients, [None if its is None else next(reduced) for its in flat])


def _without_gradient(kind: str, compute: Callable[..., Any], tensors: Tensors, shapes: Tensors) -> Tensors:
    @tf.custom_gradient  # type: ignore[untyped-decorator]
    def computed(*tensors: Any) -> Any:
        def gradient(*_: Any) -> Any:
            raise NotImplementedError(f"{kind} has no gradient for TensorFlow: use allreduce, or tf.stop_gradient")

        return _on_host(compute, tensors, shapes), gradient

    return computed(*tensors)  # type: ignore[no-any-return]


def _on_host(compute: Callable[[list[np.ndarray]], list[np.ndarray]], tensors: Tensors, shapes: Tensors) -> Tensors:
    """Apply `compute` to copies of the tensors, which it may change; results have the tensors' dtypes and `shapes`."""
    wide = [tf.cast(its, tf.float32) if its.dtype in _HALVES else its for its in tensors]
    if tf.executing_eagerly():
        results = [tf.convert_to_tensor(array) for array in compute([np.array(its) for its in wide])]
    elif level := limited_thread_level():
        raise EnvironmentProblem(
            f'TensorFlow runs a graph in several threads, and MPI\'s thread level is "{level}": {HOW_TO_GET_THREADS}'
        )
    else:
        results = tf.numpy_function(
            lambda *arrays: compute([*map(np.array, arrays)]), wide, [its.dtype for its in wide]
        )
        for result, shape in zip(results, shapes, strict=True):
            result.set_shape(shape)
    return [tf.cast(result, its.dtype) for result, its in zip(results, tensors, strict=True)]
