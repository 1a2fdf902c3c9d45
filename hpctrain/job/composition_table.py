"""The tables of supported combinations as Markdown: `python -m hpctrain.job.composition_table` prints them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from hpctrain.errors import SettingsError
from hpctrain.job.load import load_job
from hpctrain.job.loop_settings import load_loop_settings
from hpctrain.job.strategies import STRATEGY_FACTS

# Every strategy, with the settings that turn it into another algorithm.
STRATEGIES: Mapping[str, Sequence[str]] = {
    title: [f"strategy={name}", *(f"{key}={value}" for key, value in its.items())]
    for name, facts in STRATEGY_FACTS.items()
    for title, its in {name: {}, **{f"… {variant}": its for variant, its in facts.variants.items()}}.items()
}

# Options that can be combined with a strategy.
OPTIONS: Mapping[str, Sequence[str]] = {
    "shard=optimizer": ["parallel.shard=optimizer"],
    "shard=gradients": ["parallel.shard=gradients"],
    "shard=parameters": ["parallel.shard=parameters"],
    "balance=measured": ["parallel.balance=measured"],
    "pipeline=2": ["parallel.pipeline=2"],
    "tensor=2": ["parallel.tensor=2"],
    "domain=2": ["parallel.domain=2", "model.kind=cnn"],
    "compression=fp16": ["parallel.compression=fp16"],
    "compression=bf16": ["parallel.compression=bf16"],
    "compression=int8": ["parallel.compression=int8"],
    "compression=sign": ["parallel.compression=sign"],
    "compression=top_k": ["parallel.compression=top_k"],
    "compression=random_k": ["parallel.compression=random_k", "parallel.compression_ratio=0.1"],
    "compression=powersgd": ["parallel.compression=powersgd"],
    "overlap": ["parallel.overlap=true"],
    "fragments=2": ["parallel.fragments=2"],
    "dedicated_servers": ["parallel.dedicated_servers=true"],
    "precision=bf16_mixed": ["training.precision=bf16_mixed"],
    "precision=fp16_mixed": ["training.precision=fp16_mixed"],
    "checkpoint_activations": ["training.checkpoint_activations=true"],
    "reproducible": ["training.reproducible=true"],
    "verify_every": ["comm.verify_every=2"],
    "clip_norm": ["training.clip_norm=1.0"],
    "accumulate": ["training.accumulate=2"],
    "engine=numpy": ["model.engine=numpy"],
}

# Ways to divide a model, as arguments of `distribute`.
MESHES: Sequence[Mapping[str, Any]] = (
    {"tensor": 2},
    {"pipeline": 2},
    {"domain": 2},
    {"experts": 2},
    {"tensor": 2, "pipeline": 2},
    {"tensor": 2, "domain": 2},
    {"pipeline": 2, "domain": 2},
    {"tensor": 2, "pipeline": 2, "domain": 2},
    {"experts": 2, "domain": 2},
    {"experts": 2, "tensor": 2},
    {"experts": 2, "pipeline": 2},
    {"tensor": 2, "tensor_communication": "central"},
    {"tensor": 2, "sequence_parallel": True},
    {"tensor": 2, "pipeline": 2, "precision": "bf16_mixed"},
    {"tensor": 2, "pipeline": 2, "precision": "fp16_mixed"},
    {"tensor": 2, "shard": "parameters"},
)


@dataclass(frozen=True)
class Cell:
    """A strategy with an option: the overrides that select both, and the reason why they are refused; "" if they are
    supported.
    """

    strategy: str
    option: str
    overrides: tuple[str, ...]
    refusal: str


def cells() -> Iterator[Cell]:
    """Every strategy with every option."""
    for strategy, settings in STRATEGIES.items():
        for option, others in OPTIONS.items():
            overrides = (*(f"parallel.{setting}" for setting in settings), *others)
            yield Cell(strategy, option, overrides, _refusal(partial(load_job, None, overrides)))


def table() -> str:
    """One row an option, one column a strategy."""
    marks = {(cell.strategy, cell.option): "no" if cell.refusal else "yes" for cell in cells()}
    lines = [
        f"| | {' | '.join(STRATEGIES)} |",
        f"| --- {'| --- ' * len(STRATEGIES)}|",
        *(f"| {option} | {' | '.join(marks[name, option] for name in STRATEGIES)} |" for option in OPTIONS),
    ]
    return "\n".join(lines)


def mesh_table() -> str:
    """One row a way to divide a model, one column a kind of model."""
    kinds: Mapping[str, Callable[[Mapping[str, Any]], object]] = {
        "built-in transformer": _load_transformer,
        "your module in a job": lambda mesh: load_job(None, ["model.factory=model:make", *_overrides(mesh)]),
        "`hpctrain.nn` in a job": _load_nn_factory,
        "your task": lambda mesh: load_job(None, ["task.factory=rain:Rain", *_overrides(mesh)]),
        "your module in your loop": lambda mesh: load_loop_settings({"strategy": "auto", **mesh}, "torch"),
        "`hpctrain.nn` in your loop": lambda mesh: load_loop_settings({"strategy": "auto", **mesh}, "numpy"),
    }
    lines = [f"| | {' | '.join(kinds)} |", f"| --- {'| --- ' * len(kinds)}|"]
    for mesh in MESHES:
        marks = ("no" if _refusal(partial(load, mesh)) else "yes" for load in kinds.values())
        lines.append(f"| {' '.join(text.partition('.')[2] for text in _overrides(mesh))} | {' | '.join(marks)} |")
    return "\n".join(lines)


def _overrides(mesh: Mapping[str, Any]) -> list[str]:
    return [f"{'training' if key == 'precision' else 'parallel'}.{key}={str(mesh[key]).lower()}" for key in mesh]


def _load_transformer(mesh: Mapping[str, Any]) -> object:
    experts = ["model.experts=2"] * ("experts" in mesh)
    return load_job(None, ["model.kind=transformer", "data.source=stdlib", *experts, *_overrides(mesh)])


def _load_nn_factory(mesh: Mapping[str, Any]) -> object:
    """The job itself refuses `domain`, when it knows the layers that it can name."""
    if "domain" in mesh:
        raise SettingsError("only built-in models have rules for parallel.domain")
    return load_job(None, ["model.factory=model:make", "model.engine=numpy", *_overrides(mesh)])


def _refusal(load: Callable[[], object]) -> str:
    try:
        load()
    except SettingsError as error:
        return str(error)
    return ""


if __name__ == "__main__":
    print(table(), mesh_table(), sep="\n\n")
