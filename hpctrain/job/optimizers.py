"""The optimizers by name. This is the only table of them.

The values of `optimizer.name`, the settings that apply to each, their descriptions and the names in `hpctrain.optim`
follow from it, and `optim/build.py` builds what it says. Classes are named as text, so that reading a job loads neither
NumPy nor torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class OptimizerFacts:
    """What is known of an optimizer without importing it.

    Attributes:
        array_class: "file:Class" in `hpctrain/optim/`, for NumPy and CuPy.
        torch_class: "module:Class" for torch.
        settings: those of the section `optimizer` that it uses, besides `lr` and `weight_decay`. Both classes get them
            as keyword arguments, but that for torch gets `beta1` and `beta2` as the pair `betas`.
        weight_decay: the value for which "auto" stands.
        fused_on: where the class for torch takes `fused=True`: "cpu", "gpu", both or neither.
        torch_arguments: from these keyword arguments, further ones for the class for torch.
        needs_matrices: whether it updates whole matrices, and not each element by itself. Its classes are then told
            which parameters are matrices, and have `over_matrices`, as those of Muon.
    """

    array_class: str
    torch_class: str
    settings: tuple[str, ...] = ()
    weight_decay: float = 0.0
    fused_on: tuple[str, ...] = ()
    torch_arguments: Callable[[Mapping[str, float]], Mapping[str, Any]] = lambda options: {}
    needs_matrices: bool = False


_ANYWHERE = ("cpu", "gpu")
_OF_ADAM = ("beta1", "beta2", "eps")

OPTIMIZER_FACTS: Mapping[str, OptimizerFacts] = {
    "sgd": OptimizerFacts("sgd:Sgd", "torch.optim:SGD", fused_on=_ANYWHERE),
    "momentum": OptimizerFacts("sgd:Momentum", "torch.optim:SGD", ("momentum",), fused_on=_ANYWHERE),
    "nesterov": OptimizerFacts(
        "sgd:Nesterov",
        "torch.optim:SGD",
        ("momentum",),
        fused_on=_ANYWHERE,
        torch_arguments=lambda options: {"nesterov": options["momentum"] > 0},  # torch refuses it with momentum 0
    ),
    "adagrad": OptimizerFacts("adagrad:Adagrad", "torch.optim:Adagrad", ("eps",), fused_on=("cpu",)),
    "rmsprop": OptimizerFacts("rmsprop:RmsProp", "torch.optim:RMSprop", ("alpha", "eps")),
    "adam": OptimizerFacts("adam:Adam", "torch.optim:Adam", _OF_ADAM, fused_on=_ANYWHERE),
    "adamw": OptimizerFacts("adam:AdamW", "torch.optim:AdamW", _OF_ADAM, weight_decay=0.01, fused_on=_ANYWHERE),
    "muon": OptimizerFacts("muon:Muon", "hpctrain.optim.torch_muon:Muon", ("momentum", *_OF_ADAM), needs_matrices=True),
}


def optimizers_with(key: str) -> tuple[str, ...]:
    """The optimizers that list a setting of the section `optimizer`; none for a setting that all use."""
    return tuple(name for name, facts in OPTIMIZER_FACTS.items() if key in facts.settings)
