"""DistributedOptimizer: an optimizer that averages gradients over all ranks before each step.

Each gradient is sent as soon as `backward()` has computed it, while the next ones are computed. On GPUs gradients are
sent in buckets, because a negotiation for each would take longer than its kernels. On CPUs small ones are sent
together: see `torch_packs.py`.
"""

from __future__ import annotations

import threading
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from inspect import signature
from itertools import chain
from typing import Any

import torch

from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set
from hpctrain.compat.horovod.reduce_op import ReduceOp
from hpctrain.compat.horovod.torch_agreement import OptimizerAgreement
from hpctrain.compat.horovod.torch_allreduce import allreduce_async_, grouped_allreduce_async_
from hpctrain.compat.horovod.torch_compression import Compression, Compressor
from hpctrain.compat.horovod.torch_fused import fused
from hpctrain.compat.horovod.torch_handles import Handle, Tensors, device_of, synchronize
from hpctrain.compat.horovod.torch_packs import describe_packs, packed, packs_of, unpack
from hpctrain.compat.horovod.torch_sparse import sparse_allreduce_async
from hpctrain.compat.horovod.torch_stream import FUSION_BYTES
from hpctrain.layout.blocks import blocks
from hpctrain.layout.buckets import BucketParameter, cut_buckets

Groups = int | Sequence[Sequence[torch.Tensor]]


def DistributedOptimizer(
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
    compression: type[Compressor] = Compression.none,
    backward_passes_per_step: int = 1,
    op: ReduceOp = ReduceOp.Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Groups | None = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet = global_process_set,
    **unknown: Any,
) -> Any:
    """Wrap a torch optimizer, so that each step uses the gradients of all ranks.

    Args:
        optimizer: a torch optimizer. All ranks must have the same parameters.
        named_parameters: `model.named_parameters()`. The names identify the gradients on all ranks. Without names, the
            parameters are numbered.
        compression: `Compression.none`, or `Compression.fp16`, which rounds floats to 16 bits.
        backward_passes_per_step: the number of backward passes whose gradients a rank adds up before it sends them.
        op: how the gradients are combined. With Adasum, each rank makes its own step, and these steps are combined.
        gradient_predivide_factor: with Average, gradients are divided by this factor before the sum over the ranks, and
            multiplied by it afterwards.
        num_groups: an older name for a number in `groups`.
        groups: which gradients are combined together: lists of parameters, or the number of groups.
        sparse_as_dense: whether sparse gradients are sent as dense tensors.
        process_set: the ranks that combine their gradients. Any other rank uses only its own gradients.
        unknown: any other keyword raises TypeError, because Horovod does not have it.

    Returns:
        An optimizer with the class and the state of `optimizer`.

    Raises ValueError for invalid values.
    """
    if unknown:
        known = ", ".join(name for name in signature(DistributedOptimizer).parameters if name != "unknown")
        raise TypeError(f"DistributedOptimizer has no argument {', '.join(unknown)}: it takes {known}")
    if gradient_predivide_factor != 1 and op is not ReduceOp.Average:
        raise ValueError(f"gradient_predivide_factor={gradient_predivide_factor} needs op=Average, not {op.name}")
    if backward_passes_per_step < 1:
        raise ValueError(f"backward_passes_per_step={backward_passes_per_step} must be at least 1")
    keep_freed_memory()  # each step allocates the same sizes
    kind, kept = type(optimizer), {name: value for name, value in vars(optimizer).items() if name != "step"}
    mixin = _StepsOfAllRanks if op is ReduceOp.Adasum else _GradientsOfAllRanks
    wrapped: Any = object.__new__(type(kind.__name__, (mixin, kind), {}))
    vars(wrapped).update(kept)  # a scheduler has replaced `step` on the original optimizer
    wrapped._kind = kind
    wrapped._parameter_names = _names(wrapped, named_parameters)
    wrapped._compression = compression
    wrapped.process_set = process_set
    wrapped.backward_passes_per_step = backward_passes_per_step
    if op is not ReduceOp.Adasum:
        wrapped.op = op
        wrapped.gradient_predivide_factor = gradient_predivide_factor
        wrapped.sparse_as_dense = sparse_as_dense
        wrapped._prepare(groups or num_groups or None)
    return wrapped


class _OfAllRanks(torch.optim.Optimizer):
    """Base class that precedes the class of the optimizer."""

    _kind: type
    _parameter_names: dict[torch.Tensor, str]
    _compression: type[Compressor]
    process_set: ProcessSet
    backward_passes_per_step: int

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """The step of the optimizer, with fused kernels if its gradients are complete."""
        with fused(self, self._kind) if closure is None else nullcontext():
            return super().step(closure)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads in place, because schedulers that were created earlier refer to the groups with the learning rate."""
        groups = self.param_groups
        super().load_state_dict(state_dict)
        for group, loaded in zip(groups, self.param_groups, strict=True):
            group.update(loaded)
        self.param_groups = groups

    def _patch_step_function(self) -> None:
        """Called by torch when a state is loaded.

        Hooks of a step are called only once: by the optimizer's own class.
        """


class _GradientsOfAllRanks(_OfAllRanks):
    """Reduces gradients before the optimizer's step."""

    op: ReduceOp
    gradient_predivide_factor: float
    sparse_as_dense: bool

    def _prepare(self, groups: Groups | None) -> None:
        trained = [parameter for parameter in self._parameter_names if parameter.requires_grad]
        self._has_buckets = (
            groups is None and self.process_set.included() and bool(device_of(trained, self.process_set))
        )
        # The compressor of a script may need each gradient alone, to find its scale.
        may_pack = groups is None and self._compression in (Compression.none, Compression.fp16)
        packs = packs_of(trained, self._parameter_names) if may_pack and not self._has_buckets else []
        self._num_packs = len(packs)  # they are the first groups
        in_packs = {*chain(*packs)}
        others = [parameter for parameter in trained if parameter not in in_packs]
        self._groups = [*packs, *(_buckets(others) if self._has_buckets else _groups(others, groups))]
        self._group_of = {parameter: number for number, group in enumerate(self._groups) for parameter in group}
        self._hook = partial(_on_gradient, weakref.ref(self))  # an optimizer that was deleted is not called
        self._lock = threading.Lock()  # autograd has a thread for each GPU
        self._hooked: set[torch.Tensor] = set()
        self._handles: dict[int, list[Callable[[], None]]] = {}  # by group
        self._agreement = OptimizerAgreement(self.process_set, describe_packs(packs, self._parameter_names))
        self._is_synchronized, self._synchronizes = False, True
        self._follow_parameters()
        self.set_backward_passes_per_step(self.backward_passes_per_step)

    def _follow_parameters(self) -> None:
        """Also reduces gradients of parameters that scripts add to the optimizer or start to train later."""
        _name_added(self._parameter_names, self)
        for parameter in self._parameter_names:
            if parameter not in self._group_of:
                self._group_of[parameter] = len(self._groups)
                self._groups.append((parameter,))
            if parameter.requires_grad and parameter not in self._hooked and self.process_set.included():
                parameter.register_post_accumulate_grad_hook(self._hook)  # type: ignore[no-untyped-call]
                self._hooked.add(parameter)

    def set_backward_passes_per_step(self, passes: int) -> None:
        """From now on reduce gradients after this number of backward passes."""
        self.backward_passes_per_step = passes
        self._passes_left = dict.fromkeys(self._group_of, passes)
        self._left = [len(group) * passes for group in self._groups]
        self._streams: dict[int, set[torch.cuda.Stream]] = {}  # that have computed gradients, by group
        self._has_gradients = False

    def _count_pass(self, parameter: torch.Tensor) -> None:
        passes_left = self._passes_left[parameter]
        if not passes_left:
            raise AssertionError(
                f"{self._parameter_names[parameter]} got a gradient more than backward_passes_per_step="
                f"{self.backward_passes_per_step} times before step(): call step(), or give a larger number"
            )
        self._has_gradients = True
        self._passes_left[parameter] = passes_left - 1
        number = self._group_of[parameter]
        with self._lock:
            if parameter.is_cuda:
                self._streams.setdefault(number, set()).add(torch.cuda.current_stream(parameter.device))
            self._left[number] -= 1
            if not self._left[number]:
                for stream in self._streams.get(number, ()):
                    if stream != (current := torch.cuda.current_stream(stream.device)):
                        current.wait_stream(stream)
                self._handles[number] = self._start(number)

    def _start(self, number: int) -> list[Callable[[], None]]:
        """Start to reduce the gradients of a group; returns functions that wait for them.

        A rank without a gradient uses zeros. Parameters that are currently not trained are skipped, as in the
        optimizer.
        """
        self._agreement.begin(self, self._parameter_names)
        group, is_pack = self._groups[number], number < self._num_packs
        trained = [parameter for parameter in group if parameter.requires_grad]
        keeps_sparse = not self.sparse_as_dense and (self._has_buckets or is_pack or len(trained) == 1)
        finishes: list[Callable[[], None]] = []
        dense = {}
        for parameter in trained:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            gradient = parameter.grad
            if gradient.is_sparse and keeps_sparse:
                name = f"gradient.{self._parameter_names[parameter]}"
                handle = sparse_allreduce_async(gradient, name, self.op, self.process_set).then(lambda total: [total])
                finishes.append(partial(_finish, self._compression, [parameter], handle, [gradient.dtype]))
            else:
                dense[parameter] = gradient.to_dense() if gradient.is_sparse else gradient
        if not dense:
            return finishes
        name = f"gradient.{self._parameter_names[group[0]]}"
        gradients = [packed([*dense.values()])] if is_pack else dense.values()
        compressed, dtypes = zip(*map(self._compression.compress, gradients), strict=True)
        factor = self.gradient_predivide_factor
        handle = grouped_allreduce_async_(compressed, None, name, self.op, 1 / factor, factor, self.process_set)
        if is_pack:
            return [*finishes, partial(_finish_pack, dense, handle)]
        return [*finishes, partial(_finish, self._compression, list(dense), handle, dtypes)]

    def synchronize(self) -> None:
        """Wait until all gradients are reduced, e.g. to clip them; then `step` within `skip_synchronize`.

        Raises HorovodInternalError on all ranks if only some optimizers have a state, or learning rates differ.
        """
        if self.process_set.included():
            self._follow_parameters()
            for number in range(len(self._groups)):
                if number not in self._handles:
                    self._handles[number] = self._start(number)
            for finish in chain(*self._handles.values()):
                finish()
            self._handles.clear()
            self.set_backward_passes_per_step(self.backward_passes_per_step)
            self._agreement.finish()
        self._is_synchronized = True

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Context in which `step` uses the gradients unchanged."""
        self._synchronizes = False
        try:
            yield
        finally:
            self._synchronizes = True

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Synchronize, and step. Gradients of a `closure` are reduced each time that it is called."""

        def with_all_ranks() -> Any:
            assert closure is not None
            loss = closure()
            self.synchronize()
            return loss

        if self._synchronizes and closure is None:
            if self._is_synchronized:
                warnings.warn(
                    "optimizer.step() called without optimizer.skip_synchronize() context after "
                    "optimizer.synchronize(): gradients are reduced twice",
                    stacklevel=2,
                )
            self.synchronize()
        loss = super().step(with_all_ranks if closure is not None and self._synchronizes else closure)
        self._is_synchronized = False
        return loss

    def zero_grad(self, *args: Any, **kwargs: Any) -> None:
        """Raises AssertionError if a backward pass has computed gradients that no step has used yet."""
        if self._has_gradients:
            raise AssertionError("zero_grad() between backward() and step(): call step() or synchronize() first")
        super().zero_grad(*args, **kwargs)


class _StepsOfAllRanks(_OfAllRanks):
    """Each rank makes a step with its own gradients, and the changes are combined."""

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Only changes the attribute: a step uses all gradients since the last `zero_grad`."""
        self.backward_passes_per_step = passes

    def synchronize(self) -> None:
        """Does nothing: each rank keeps its own gradients."""

    def skip_synchronize(self) -> None:
        """Raises AssertionError, as in Horovod."""
        raise AssertionError("skip_synchronize() cannot be used with op=Adasum, because gradients are not reduced")

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step, and replace the change of each parameter by the Adasum of all ranks' changes."""
        _name_added(self._parameter_names, self)
        before = {parameter: parameter.detach().clone() for parameter in self._parameter_names}
        loss = super().step(closure)
        if not self.process_set.included():
            return loss
        under_way = []
        for parameter, name in self._parameter_names.items():
            change, dtype = self._compression.compress(parameter.detach() - before[parameter])
            handle = allreduce_async_(change, None, f"step.{name}", ReduceOp.Adasum, process_set=self.process_set)
            under_way.append((parameter, handle, dtype))
        for parameter, handle, dtype in under_way:
            change = self._compression.decompress(synchronize(handle), dtype)
            parameter.detach().copy_(before[parameter] + change)
        return loss


def _finish(compression: type[Compressor], group: Tensors, handle: Handle, dtypes: Sequence[torch.dtype]) -> None:
    """Wait for reduced gradients.

    Not a method, because the optimizer refers to it: names of gradients would be in use until Python collects cycles.
    """
    for parameter, reduced, dtype in zip(group, synchronize(handle), dtypes, strict=True):
        whole = compression.decompress(reduced, dtype)
        is_sparse = parameter.grad is not None and parameter.grad.is_sparse
        parameter.grad = whole.to_sparse() if is_sparse and not whole.is_sparse else whole


def _finish_pack(dense: dict[torch.Tensor, torch.Tensor], handle: Handle) -> None:
    """The same for a pack. `dense` has the gradient of each parameter, or a dense copy of a sparse one."""
    (pack,) = synchronize(handle)
    unpack(pack, [*dense.values()])
    for parameter, whole in dense.items():
        if parameter.grad is not whole:
            is_sparse = parameter.grad is not None and parameter.grad.is_sparse
            parameter.grad = whole.to_sparse() if is_sparse else whole


def _on_gradient(optimizer: weakref.ref[_GradientsOfAllRanks], parameter: torch.Tensor) -> None:
    if (found := optimizer()) is not None:
        found._count_pass(parameter)


def _names(
    optimizer: torch.optim.Optimizer, named: Iterable[tuple[str, torch.Tensor]] | None
) -> dict[torch.Tensor, str]:
    """The name of each parameter of the optimizer; raises ValueError if one has no name, or two have the same."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    if named is None:
        return {parameter: str(number) for number, parameter in enumerate(parameters)}
    pairs = list(named)
    if not all(isinstance(pair, tuple) for pair in pairs):
        raise ValueError("named_parameters must be pairs of a name and a parameter: give model.named_parameters()")
    names = {parameter: name for name, parameter in pairs}
    if twice := sorted({name for name, _ in pairs if [other for other, _ in pairs].count(name) > 1}):
        raise ValueError(f"named_parameters: names must be unique, and these are not: {', '.join(twice)}")
    if missing := sum(parameter not in names for parameter in parameters):
        raise ValueError(f"named_parameters: {missing} of the optimizer's {len(parameters)} parameters have no name")
    return {parameter: names[parameter] for parameter in parameters}


def _name_added(names: dict[torch.Tensor, str], optimizer: torch.optim.Optimizer) -> None:
    """Names for parameters that were added to the optimizer later. Ranks add the same ones, in the same order."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter not in names:
                names[parameter] = f"added.{len(names)}"


def _buckets(parameters: list[torch.Tensor]) -> list[Tensors]:
    """Groups of neighbours, whose gradients are complete at about the same time."""
    entries = [
        BucketParameter("", each.numel(), each.itemsize, f"{each.dtype} {each.device.type}") for each in parameters
    ]
    return [[parameters[slot.index] for slot in bucket] for bucket in cut_buckets(entries, FUSION_BYTES, fewest=4)]


def _groups(parameters: list[torch.Tensor], asked: Groups | None) -> list[Tensors]:
    """The groups of gradients that are reduced together: a group of its own for each that `asked` does not contain."""
    if asked is None:
        return [(parameter,) for parameter in parameters]
    if isinstance(asked, int):
        if asked < 0:
            raise ValueError(f"groups={asked} must be at least 0, or lists of parameters")
        cuts = blocks(len(parameters), min(asked, len(parameters)))
        return [parameters[cut] for cut in cuts]
    named = [parameter for group in asked for parameter in group]
    if not all(isinstance(parameter, torch.Tensor) for parameter in named):
        raise ValueError("groups must be lists of parameters")
    if len(set(named)) < len(named):
        raise ValueError("groups: a parameter can be in one group only")
    places, grouped = {parameter: place for place, parameter in enumerate(parameters)}, set(named)
    chosen = [sorted(places.keys() & set(group), key=places.__getitem__) for group in asked]  # alike on all ranks
    return [group for group in chosen if group] + [(parameter,) for parameter in parameters if parameter not in grouped]
