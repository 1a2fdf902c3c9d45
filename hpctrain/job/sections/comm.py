"""Section [comm]: how ranks communicate."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Literal

from hpctrain.job.limits import ANY
from hpctrain.job.sections.conditions import (
    at_least,
)
from hpctrain.job.sections.facts import SAFE, Effect, Trait, setting
from hpctrain.job.sections.section import FilePath, Section
from hpctrain.layout.all_reduces import ALL_REDUCE_FACTS

if TYPE_CHECKING:
    AlgorithmName = str
else:
    AlgorithmName = Literal["auto", *ALL_REDUCE_FACTS]


class Comm(Section):
    """How ranks communicate."""

    algorithm: AlgorithmName = setting(
        "auto",
        description="all-reduce of the gradients, with parallel.gradient_sync=replicated; native: that of MPI; naive: "
        "the simple reference; auto: chosen by the number of bytes, ranks and nodes, from comm.tuning_file if there "
        "is one, or else from fixed tables that give the same rounding in every release",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    tuning_file: FilePath = setting(
        "",
        description="measurements for comm.algorithm=auto, from python -m hpctrain.bench collectives --out FILE; "
        "empty: the file in the environment variable HPCTRAIN_TUNING, or else the tables of the package",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"comm.algorithm": ("auto",)},
        traits=Trait.JOINING | Trait.PATH,
    )
    check: bool = setting(
        False,
        description="before each collective, compare operation, arrays and calling line on all ranks; if they "
        "differ, all ranks end with an error that shows the difference. For debugging: takes time",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.SCRIPTS,
    )
    stall_seconds: float = setting(
        300.0,
        ge=0.0,
        description="report a rank that waits this long in one call, and what the others do; 0: never",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=inf,
        traits=Trait.SCRIPTS,
    )
    stall_action: Literal["report", "stop"] = setting(
        "report",
        description="after such a report: continue to wait, or end all ranks with exit code 1",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.SCRIPTS,
    )
    thread_level: Literal["auto", "multiple", "serialized", "funneled"] = setting(
        "auto",
        description="thread level to request from MPI; below multiple, for an MPI whose fast transport lacks thread "
        "support, communication does not overlap computation and stalls are not reported; auto: multiple, or the "
        "environment variable MPI4PY_RC_THREAD_LEVEL",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.JOINING,
    )
    verify_every: int = setting(
        0,
        ge=0,
        description="steps between checks that ranks hold the same weights; 0: never",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=ANY,
    )
    verify_action: Literal["stop", "resync"] = setting(
        "stop",
        description="if weights differ: end all ranks with a message, or copy the weights of the lowest correct rank",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"comm.verify_every": at_least(1)},
    )
    bucket_bytes: int = setting(
        4 * 2**20,
        ge=1,
        description="gradients are sent in buckets of about this many bytes, and at least one array; "
        "with NCCL the default stands for 25 MiB, and shards are sent in whole blocks",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=ANY,
    )
    device_path: Literal["auto", "nccl", "cuda_aware", "staged", "gloo"] = setting(
        "auto",
        description="how arrays on GPUs travel: by NCCL or RCCL (one GPU per rank), by an MPI that reads GPU memory, "
        "or in pieces through host memory; auto: the first of these that works here; gloo: tensors on the CPU take "
        "the code of nccl, to try it without a GPU",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.JOINING,
    )
