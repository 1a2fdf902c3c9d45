"""From the sections of the settings to a `Synchronizer`, for a whole model or for this rank's part of one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from hpctrain.collectives.group import Group
from hpctrain.errors import InputError, SettingsError
from hpctrain.job.settings import Comm, Parallel, Training
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.parts import Parts
from hpctrain.parallel.checks.agreement import agree, describe
from hpctrain.parallel.division import Division
from hpctrain.parallel.plan import DEFAULT_BUCKET_BYTES, Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import one_or_more

LoopSettings = tuple[Parallel, Training, Comm, int]
"""The sections that concern a model, and the seed."""


@contextmanager
def groups_of(mesh: Mesh, world: Group) -> Iterator[Mapping[str, Group]]:
    """The group of each axis; they are closed if all ranks refuse the model in this context."""
    groups = Plan.axes_of(mesh, world)
    try:
        yield groups
    except InputError:
        Plan.close_axes(groups, world)
        raise


def build_plan(
    model: Any,
    optimizer: Any,
    world: Group,
    groups: Mapping[str, Group],
    settings: LoopSettings,
    *,
    notes: Sequence[str],
    is_for_loop: bool,
    parts: Mapping[str, Parts] | None = None,
) -> Plan:
    """Check that replicas have the same model, and choose their strategy. All ranks, inside `groups_of`.

    `notes`: for the user, about the model. `is_for_loop`, `parts`: see `Plan`.
    """
    parallel, training, comm, seed = settings
    if parallel.compression == "random_k":
        world.rank_group.each(lambda: _check_random_k(parallel, one_or_more(optimizer)))
    world.rank_group.each(lambda: agree(groups["data"], lambda: describe(model, one_or_more(optimizer))))
    plan = Plan.build(
        world,
        model,
        optimizer,
        parallel,
        axes=groups,
        parts=parts,
        seed=seed,
        precision=training.precision,
        accumulate_batches=training.accumulate,
        micro_batches=training.micro_batches if training.reproducible else 0,
        algorithm=comm.algorithm,
        bucket_bytes=None if comm.bucket_bytes == DEFAULT_BUCKET_BYTES else comm.bucket_bytes,
        verify_every=comm.verify_every,
        verify_action=comm.verify_action,
    )
    return replace(plan, notes=(*plan.notes, *notes), is_for_loop=is_for_loop)


def _check_random_k(parallel: Parallel, optimizers: Sequence[Any]) -> None:
    """A gradient arrives 1 / ratio steps late, and momentum amplifies that error. No ratio is safe for all models."""
    sends_gradients = parallel.strategy == "auto" or STRATEGY_FACTS[parallel.strategy].is_exact
    if not sends_gradients or "compression_ratio" in parallel.model_fields_set:
        return
    for optimizer in filter(None, optimizers):
        for options in getattr(optimizer, "param_groups", None) or [vars(optimizer)]:
            if options.get("momentum") or options.get("beta1") or options.get("betas", (0,))[0]:
                raise SettingsError(
                    f"random_k sends each gradient only once in {1 / parallel.compression_ratio:.0f} steps by default, "
                    f"and {type(optimizer).__name__} then learns badly or diverges, because it has momentum: choose "
                    "parallel.compression_ratio, such as 0.25, or use parallel.compression=powersgd"
                )


def apply_plan(
    plan: Plan,
    model: Any,
    optimizer: Any,
    settings: LoopSettings,
    *,
    read_gradients: bool,
    warn: Callable[[str], None],
    division: type[Division] = Division,
) -> Synchronizer:
    """Hook the result of `build_plan` into the step; it is closed if all ranks refuse the model. All ranks."""
    parallel, training, _, _ = settings
    try:
        synchronizer = Synchronizer(
            plan,
            model,
            optimizer,
            read_gradients=read_gradients,
            clip_norm=training.clip_norm,
            warn=warn,
            division=division,
        )
    except InputError:
        plan.close_unused()
        raise
    synchronizer.settings = parallel
    return synchronizer
