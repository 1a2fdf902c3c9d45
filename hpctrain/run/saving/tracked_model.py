"""`TrackedModel`: a distributed model with its optimizers, whichever of them `Run.track` was given."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast
from weakref import ref

from hpctrain.arrays.global_generators import Stateful
from hpctrain.base.own_modules import LIBRARIES, is_of_script
from hpctrain.parallel.loop_state.state_dict import load_state_dict, state_dict
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.optimizers.replicas_only import with_wrapped
from hpctrain.parallel.registry import distributed_in, distributed_models
from hpctrain.parallel.synchronizer import Synchronizer

if TYPE_CHECKING:
    from hpctrain.parallel.adapters.torch_state import TorchState


class TrackedModel:
    """It stays valid if the model is closed, or distributed again, as it is when layers are unfrozen.

    Attributes:
        module: the model, or a module that contains some or is a layer of one.
    """

    def __init__(self, module: Any, distributed: Sequence[tuple[Any, Synchronizer]]) -> None:
        """`distributed`: these models, with their synchronizers."""
        self.module, self._models = module, [model for model, _ in distributed]
        self._first = ref(distributed[0][1])
        self._optimizers = [optimizer for _, synchronizer in distributed for optimizer in synchronizer.optimizers]

    @property
    def synchronizers(self) -> list[Synchronizer]:
        """Of the models that are not closed."""
        return [found for model, found in distributed_models() if any(model is own for own in self._models)]

    @property
    def synchronizer(self) -> Synchronizer:
        """That of the first."""
        return self.synchronizers[0]

    @property
    def is_distributed(self) -> bool:
        """Whether it is not closed."""
        return bool(self.synchronizers)

    @property
    def _is_one_model(self) -> bool:
        """And still distributed as it was, which is how a continued script will have it."""
        return self._models[0] is self.module and self.synchronizers == [self._first()]

    @property
    def optimizers(self) -> list[Any]:
        """Those that `distribute` got last, and those inside them, whose state a wrapper may not save."""
        if synchronizers := self.synchronizers:
            self._optimizers = [optimizer for synchronizer in synchronizers for optimizer in synchronizer.optimizers]
        return with_wrapped(self._optimizers)

    def has_only_arrays(self) -> bool:
        """Whether this rank can write its part alone: `ModelState` and `options` then hold all of its state."""
        if not self._is_one_model or not is_torch(self.module):
            return self._is_one_model
        import torch

        from hpctrain.parallel.adapters.torch_hidden_state import visible
        from hpctrain.parallel.adapters.torch_parameters import options_of
        from hpctrain.parallel.loop_state.torch_whole_model import has_extra_state
        from hpctrain.parallel.optimizers.torch_custom_optimizer import has_custom_state_dict

        optimizers = self.optimizers
        if any(map(has_custom_state_dict, optimizers)):
            return False
        parameters = [parameter for optimizer in optimizers for parameter in options_of(optimizer)]
        if len({*parameters}) < len(parameters):  # the name of an array tells its parameter, but not its optimizer
            return False
        of_model = cast("TorchState", self.synchronizer.trainable.state)
        if any(map(of_model.divided_python_state, range(len(optimizers)))):
            return False
        with self.synchronizer.state.local():
            states = [(key, state) for optimizer in optimizers for key, state in optimizer.state.items()]
        return not any(map(has_extra_state, self.module.modules())) and all(
            torch.is_tensor(key)
            and isinstance(state, Mapping)
            and all(
                torch.is_tensor(value) and (value.is_floating_point() or kind == "step")
                for kind, value in visible(state).items()
            )
            for key, state in states
        )

    def load_code(self) -> dict[str, bool]:
        """Names of the hooks and methods that `load_state_dict()` would call, and `ModelState` does not.

        Each with whether it is likely to rebuild something. What packages do before a load mostly renames old keys.
        """
        if not is_torch(self.module):
            return {}
        calls, post_hooks = [self.module.load_state_dict], []
        for layer in self.module.modules():
            post_hooks += layer._load_state_dict_post_hooks.values()
            calls += [layer._load_from_state_dict, *(pre.hook for pre in layer._load_state_dict_pre_hooks.values())]
        names = {}
        for call in (*calls, *post_hooks):
            function = getattr(call, "func", call)  # of a partial
            module = str(getattr(function, "__module__", ""))
            if module.partition(".")[0] not in (*LIBRARIES, "torchvision", "torchmetrics"):
                names[_name_of_call(function)] = is_of_script(module) or call in post_hooks
        return names

    def whole(self) -> Stateful:
        """All state, as one process holds it. All ranks."""
        return Stateful(self._whole_state, lambda state: load_state_dict(self.module, self.optimizers, state))

    def _whole_state(self) -> dict[str, Any]:
        state = state_dict(self.module, self.optimizers)
        # The models of neuraloperator add their constructor's arguments, which include functions, and are no state.
        state["model"].pop("_metadata", None)
        return state

    def options(self) -> Stateful:
        """The learning rates and other options of its optimizers, which schedulers change."""
        return Stateful(lambda: [*map(_options_of, self.optimizers)], self._set_options)

    def _set_options(self, saved: Sequence[Sequence[Mapping[str, Any]]]) -> None:
        before, now = [*map(len, saved)], [len(_options_of(optimizer)) for optimizer in self.optimizers]
        if before != now:
            raise ValueError(f"its optimizers had {before} groups of parameters, and have {now}")
        for optimizer, groups in zip(self.optimizers, saved, strict=True):
            for group, options in zip(getattr(optimizer, "param_groups", [vars(optimizer)]), groups, strict=True):
                group.update(_with_tensors_copied(options))


def _options_of(optimizer: Any) -> list[dict[str, Any]]:
    if not hasattr(optimizer, "param_groups"):
        return [{"lr": optimizer.lr}]
    from hpctrain.parallel.optimizers.torch_custom_optimizer import has_custom_state_dict

    # How torch computes an update may depend on the device of this start.
    left_out = ["params", "param_names", "fused", "foreach", "capturable"]
    if has_custom_state_dict(optimizer):  # which decides how functions are saved
        left_out += [key for group in optimizer.param_groups for key, value in group.items() if callable(value)]
    groups = [{key: value for key, value in group.items() if key not in left_out} for group in optimizer.param_groups]
    return [*map(_with_tensors_copied, groups)]


def _with_tensors_copied(options: Mapping[str, Any]) -> dict[str, Any]:
    """Schedulers change an option that is a tensor in place."""
    return {key: value.detach().clone() if hasattr(value, "detach") else value for key, value in options.items()}


def tracked_model(thing: Any) -> TrackedModel | None:
    """None unless `thing` has distributed parameters, or is an optimizer of such."""
    thing = getattr(thing, "_orig_mod", thing)  # of torch.compile
    for model, synchronizer in distributed_models():
        if thing is model or any(thing is one for one in with_wrapped(synchronizer.optimizers)):
            return TrackedModel(model, [(model, synchronizer)])
    found = distributed_in(thing) if callable(getattr(thing, "named_parameters", None)) else []
    return TrackedModel(thing, found) if found else None


def _name_of_call(call: Any) -> str:
    if getattr(call, "__name__", "") == "<lambda>" and hasattr(call, "__code__"):
        return f"the lambda at {call.__code__.co_filename}:{call.__code__.co_firstlineno}"
    return getattr(call, "__qualname__", type(call).__name__)
