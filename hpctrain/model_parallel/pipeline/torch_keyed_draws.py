"""Random numbers in the stages of a user's own loop: new in each pass, and the same on every mesh.

What a sample gets in a draw depends on the key of the call of `forward_backward`, which comes from torch's generator,
on the number of the sample, on the block, and on the number of the draw within the block.

    torch.nn.Dropout        becomes a `KeyedDropout`, the same object
    any other operator      is computed for each sample with its own seed, by a `TorchDispatchMode`. That costs time for
                            every operator, so only chunks that draw such numbers use it

During a pass the seed of torch's generator only counts the draws. `torch.utils.checkpoint` saves and restores it, and
so a draw that is computed again finds its key. Any other change of the generator shows a draw that was not keyed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from hpctrain.errors import ModelError
from hpctrain.model_parallel.checks.torch_same_samples import random_state
from hpctrain.model_parallel.parts.torch_user_hooks import without_hooks
from hpctrain.nn.torch_dropout import IS_SEEDED, KeyedDropout
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_layer_kinds import DropoutBase
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged

if TYPE_CHECKING:
    from hpctrain.model_parallel.pipeline.torch_module_chunk import ModuleChunk

T = TypeVar("T")
Key = tuple[int, ...]

_FIRST_SEED = 0x5EED << 40  # of a pass; unlike the seeds of users
_OUTSIDE = -1  # the block of draws that are in none


def next_key() -> int:
    """A number of 48 bits that depends on the state of torch's generator, which does not change; see `use_up_key`."""
    return int.from_bytes(blake2b(torch.get_rng_state().numpy().data, digest_size=6).digest(), "little")


def use_up_key() -> None:
    """Advance the generator. Only after a step that drew numbers: other steps leave it alone, as in one process."""
    torch.rand((), device="cpu")


def in_trial(check: Callable[[], T]) -> T:
    """The result of a check that compares passes. If it refuses the model, it is repeated with equal random numbers."""
    try:
        return check()
    except ModelError:
        pass
    with _keying(None, None, on_gpu=torch.cuda.is_initialized()):  # type: ignore[no-untyped-call]
        return check()


@dataclass
class PassDraws:
    """The draws of one forward pass.

    Attributes:
        key: of the call of `forward_backward`.
        ids: the numbers of its samples.
        in_mode: whether other operators than dropout are keyed.
        keys: of each draw, in their order.
        unkeyed: the first draw that has no key, for a message.
    """

    key: int
    ids: torch.Tensor
    in_mode: bool
    keys: list[Key] = field(default_factory=list)
    unkeyed: str = ""
    block: int = _OUTSIDE
    _counts: dict[int, int] = field(default_factory=dict)  # by block
    _of_layers: dict[object, Key] = field(default_factory=dict)

    @eager
    def next_key(self, layer: object = None) -> Key | None:
        """The key of a draw; None if the generator is not as this pass has left it."""
        number = torch.initial_seed() - _FIRST_SEED
        if not 0 <= number <= len(self.keys) or not _is_as_seeded():
            return self._of_layers.get(layer)  # a checkpoint need not restore the generator
        if number == len(self.keys):
            count = self._counts[self.block] = self._counts.get(self.block, -1) + 1
            self.keys.append((self.key, self.block, count))
            if layer is not None:
                self._of_layers[layer] = self.keys[-1]
        torch.default_generator.manual_seed(_FIRST_SEED + number + 1)
        return self.keys[number]


def _is_as_seeded() -> bool:
    return torch.equal(torch.get_rng_state(), torch.Generator().manual_seed(torch.initial_seed()).get_state())


class KeyedDraws:
    """The random numbers of the chunks on this rank.

    Attributes:
        has_drawn: whether a pass has used its key.
    """

    draws_type = PassDraws

    def __init__(self, chunks: Mapping[int, ModuleChunk], device: torch.device) -> None:
        self.has_drawn = False
        first = next(iter(chunks.values()))
        self._module = module = first.module
        self._blocks = blocks = {number: chunk.own_blocks() for number, chunk in chunks.items()}
        self._only_in_blocks = hasattr(module, "pipeline_blocks")  # then chunks need not run the code around them
        self._device = device
        self._dropouts = [layer for layer in module.modules() if isinstance(layer, KeyedDropout)]
        self._other_layers = {
            chunk: [layer for block in own.values() for layer in block.modules() if _probability(layer) is not None]
            for chunk, own in blocks.items()
        }
        self._needs_mode: dict[tuple[int, bool], bool] = {}  # by chunk and by whether it trains, after the first pass
        self._checked: set[tuple[int, bool, int]] = set()  # the same, and the number of draws
        self._first_lengths = {len(weight) for weight in module.parameters() if weight.dim()}

    def forward(
        self, chunk: int, key: int, ids: torch.Tensor, compute: Callable[[Any], T], inputs: Any
    ) -> tuple[T, PassDraws]:
        """`compute(inputs)`, a forward pass; it is made again if it shows that the chunk needs the mode.

        `key`: the `next_key` of rank 0. Raises ModelError for random numbers that have no samples on their first axis.
        """
        kind = chunk, self._module.training
        is_known = any(layer.training and _probability(layer) for layer in self._other_layers[chunk])
        draws = self.draws_type(key, ids, is_known or self._needs_mode.get(kind, False))
        spare = inputs if kind in self._needs_mode else each_tensor(inputs, torch.clone)  # layers may change them
        versions = _versions(spare)
        self._needs_mode.setdefault(kind, False)
        result, is_keyed = self._attempt(chunk, draws, compute, inputs)
        if not is_keyed and not draws.in_mode and _versions(spare) == versions:
            self._needs_mode[kind], draws = True, self.draws_type(key, ids, in_mode=True)
            del result
            result, is_keyed = self._attempt(chunk, draws, compute, spare)
        if not is_keyed:
            _refuse(draws)
        if self._only_in_blocks and any(block == _OUTSIDE for _, block, _ in draws.keys):
            raise ModelError(
                f"forward() of the {type(self._module).__name__} draws random numbers outside of the blocks of "
                "pipeline_blocks(): move that into a block, or list its Dropout as one"
            )
        self.has_drawn = self.has_drawn or bool(draws.keys)
        return result, draws

    def check_samples(self, chunk: int, draws: PassDraws, with_one_more: Callable[[], object]) -> None:
        """Raise ModelError if a first axis only happened to be as long as the micro-batch, as that of a weight.

        `with_one_more` makes the pass with a further sample, once for each kind of pass, without the user's hooks.
        """
        kind = chunk, self._module.training, len(draws.keys)
        if not draws.keys or kind in self._checked or not (draws.in_mode or len(draws.ids) in self._first_lengths):
            return
        self._checked.add(kind)
        trial = self.draws_type(draws.key, torch.cat([draws.ids[:1], draws.ids]), in_mode=True)
        with (
            unchanged(self._module),
            without_hooks(self._module.modules()),
            torch.no_grad(),
            suppress(ModelError),
        ):
            self._attempt(chunk, trial, lambda _: with_one_more(), None)
        if trial.unkeyed:
            _refuse(trial)

    def _attempt(self, chunk: int, draws: PassDraws, compute: Callable[[Any], T], inputs: Any) -> tuple[T, bool]:
        """Also returns whether all draws were keyed. Generators are as before."""
        on_gpu = random_state(self._device) if self._device.type == "cuda" else None
        before = torch.get_rng_state()
        torch.default_generator.manual_seed(_FIRST_SEED)
        may_draw = draws.in_mode or any(layer.training for layer in self._dropouts)
        try:
            with self.repeating(draws), _noting_blocks(self._blocks[chunk], draws) if may_draw else nullcontext():
                result = compute(inputs)
            is_keyed = 0 <= torch.initial_seed() - _FIRST_SEED <= len(draws.keys) and _is_as_seeded()
            return result, is_keyed and (on_gpu is None or on_gpu.equal(random_state(self._device)))
        finally:
            torch.set_rng_state(before)

    @contextmanager
    def repeating(self, draws: PassDraws) -> Iterator[None]:
        """Context of a pass, also of the backward one, which may compute activations again."""
        self._follow(draws)
        try:
            with _keying(draws, self._module, on_gpu=self._device.type == "cuda") if draws.in_mode else nullcontext():
                yield
        finally:
            self._follow(None)

    def _follow(self, draws: PassDraws | None) -> None:
        for dropout in self._dropouts:
            dropout.follow(*((draws.ids, draws.next_key) if draws else (None, None)))


def _refuse(draws: PassDraws) -> NoReturn:
    cause = draws.unkeyed or "a layer uses random numbers that are not keyed by sample"
    raise ModelError(
        f"{cause}, so a pipeline would not give the same result on every mesh: draw them for a tensor with the "
        "samples on the first axis, or set the dropout of this layer to 0"
    )


def _versions(inputs: Any) -> list[int]:
    return [0 if tensor.is_inference() else tensor._version for tensor in tensors_in(inputs)]


def _probability(layer: torch.nn.Module) -> float | None:
    """That of the dropout in a layer of torch that needs the mode; None for other layers."""
    if isinstance(layer, torch.nn.MultiheadAttention):
        return float(layer.dropout)
    return layer.p if isinstance(layer, DropoutBase) and not isinstance(layer, KeyedDropout) else None


@contextmanager
def _noting_blocks(blocks: Mapping[int, torch.nn.Module], draws: PassDraws) -> Iterator[None]:
    """Context in which `draws` knows the current block. A module may be several blocks, and be called inside others."""
    left, running = [*blocks.items()], list[bool]()

    @eager
    def begin(module: torch.nn.Module, _: Any) -> None:
        number = next((number for number, block in left if block is module), None)
        running.append(not any(running) and number is not None)
        if running[-1] and number is not None:
            draws.block = number
            left.remove((number, module))

    @eager
    def end(*_: Any) -> None:
        if running and running.pop():
            draws.block = _OUTSIDE

    hooks = []
    for block in {*blocks.values()}:
        hooks += [block.register_forward_pre_hook(begin, prepend=True), block.register_forward_hook(end)]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()


@contextmanager
def _keying(draws: PassDraws | None, module: torch.nn.Module | None, *, on_gpu: bool) -> Iterator[None]:
    """A GPU's fused attention draws its dropout inside the kernel, so it gives way to the plain one, as on a CPU."""
    with sdpa_kernel(SDPBackend.MATH) if on_gpu else nullcontext(), _KeyedOperators(draws, module):
        yield


class _KeyedOperators(internals.TorchDispatchMode):
    """Computes random operators for each sample with a seed of its own. Without `draws`, all have the same seed."""

    def __init__(self, draws: PassDraws | None, module: torch.nn.Module | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        internals.require(internals.DRAWS)
        self._draws, self._module = draws, module

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.Tag.nondeterministic_seeded not in func.tags or kwargs.get("generator") is not None or IS_SEEDED.get():
            return func(*args, **kwargs)
        if func.has_kernel_for_dispatch_key(torch.DispatchKey.CompositeImplicitAutograd):  # in inference mode
            with self:
                return func.decompose(*args, **kwargs)
        first = next((x for x in args if isinstance(x, (torch.Tensor, list, tuple))), ())
        shape = tuple(first.shape if isinstance(first, torch.Tensor) else first)
        is_fused = any(word in func._opname for word in ("attention", "rnn"))  # its backward pass draws again
        seeds = (
            None if is_fused or "out" in kwargs or not isinstance(first, (torch.Tensor, list)) else self._seeds(shape)
        )
        device = torch.device(first.device if isinstance(first, torch.Tensor) else kwargs.get("device") or "cpu")
        generator = torch.default_generator
        if device.type == "cuda":
            index = torch.cuda.current_device() if device.index is None else device.index
            generator = torch.cuda.default_generators[index]
        state, results = generator.get_state(), []
        if seeds is None:
            result = func(*args, **kwargs)
            if self._draws and not self._draws.unkeyed and not torch.equal(state, generator.get_state()):
                self._draws.unkeyed = (
                    f"the layer {self._layer()} draws random numbers of shape {shape} in {func._opname}(), for "
                    f"{len(self._draws.ids)} samples"
                )
            return result
        for number, seed in enumerate(seeds):
            generator.manual_seed(seed)
            results.append(func(*(_of_sample(x, first, shape, number, len(seeds)) for x in args), **kwargs))
        generator.set_state(state)
        if func._schema.arguments[0].is_write:
            return first
        if not shape:
            return results[0]
        return (*map(torch.cat, zip(*results, strict=True)),) if isinstance(results[0], tuple) else torch.cat(results)

    def _seeds(self, shape: Sequence[int]) -> Sequence[int] | None:
        """One for each sample; for a single number, which holds for the whole batch, one for all."""
        if self._draws is None:
            return [0] * (shape[0] if shape else 1) or None
        ids = self._draws.ids.tolist() if shape else [-1]
        if shape and shape[0] != len(ids) and not (shape[0] % len(ids) == 0 and internals.is_in_attention()):
            return None
        key = self._draws.next_key()
        return key and [hash((*key, sample)) for sample in ids]

    def _layer(self) -> str:
        """The innermost one that is running."""
        names = {id(layer): name for name, layer in self._module.named_modules()} if self._module else {}
        for frame, _ in walk_stack(sys._getframe()):
            layer = frame.f_locals.get("self") if frame.f_code.co_name == "forward" else None
            if id(layer) in names:
                return f'"{names[id(layer)]}" ({type(layer).__name__})'
        return "of one of its functions"


def _of_sample(value: Any, first: Any, shape: Sequence[int], number: int, num_samples: int) -> Any:
    """An argument of an operator for one sample; `first` is the one that has the `shape` of the result."""
    if not shape:
        return value
    rows = shape[0] // num_samples
    if isinstance(value, torch.Tensor):
        has_samples = value.dim() == len(shape) and len(value) == shape[0]
        return value[number * rows : (number + 1) * rows] if has_samples else value
    return [rows, *shape[1:]] if value is first else value
