"""How long does a checkpoint take that ranks write together, beside one that a single rank writes?

By default the state of 25.2 M float32 weights that Adam trains (302 MB), which ranks hold in equal parts, as with
`parallel.shard=parameters`: each writes its own (together). Or one rank holds and writes all of it, while the others
wait (alone). Into a directory on the disk, and into one in memory, where no disk keeps processors waiting, as with a
parallel file system that is faster than one rank. With a key, ranks encrypt their parts instead of hashing them
(encrypted).

Seconds until the checkpoint is whole and in its place, on the slowest rank. All take turns in the same processes, and
ratios are taken inside a turn.
"""

from __future__ import annotations

import os
import tempfile
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.machine import ROOT
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples
from benchmarks.saving.resumes import ONLY_HASH, OURS, PEERS, resumes

PLACES: Mapping[str, str | None] = {"disk": None, "memory": "/dev/shm"}
LONGEST_SECONDS = 1800.0  # of one world: what takes longer hangs
PAUSE = """How long does a save in the background hold up training, beside a plain copy and torch's async_save?

A loop over `run.epochs` and `run.loader` saves a torch model and its Adam ({size}) to the disk: all time in `run.step`
and in the loader until the checkpoint is published (background). For the others, each rank has an equal part of as many
bytes. It copies them into arrays that it has used before (copy), or calls `torch.distributed.checkpoint.async_save`,
with its defaults, or with `cache_staged_state_dict` and as many writing threads as hpctrain has.

Milliseconds on the slowest rank, after a turn that is not counted. No step is computed while files are written, so the
cores that the writing takes are not in these times."""
LOAD = """How long does a resume take, beside torch.distributed.checkpoint (DCP)?

Each sample is a launch of new processes. They import the same libraries, connect, and build a torch model and its fused
Adam. They use and free some memory, which a virtual machine may have returned to its host. Then the clock starts. They
load the model and Adam ({size}) from the page cache, and make a step.

A loop over `run.epochs` and `run.loader` opens its run and distributes the model: each rank with all of the state
(replicas), or with one copy for the node (node_shared). That includes the check of SHA-256. DCP checks nothing. As its
manual has it, the model is in DDP over Gloo, and the state goes through `get_state_dict` and `set_state_dict`
(dcp_manual). The tuned script allocates the optimizer's state itself, loads in place, and has MPI's all-reduce in place
of DDP (dcp_tuned). The last contender only hashes as many bytes in memory, each rank an equal part (sha256).

Milliseconds on the slowest rank, to the end of that step. The run fails unless all then have the same weights."""
LAYER_BYTES = 3 * 4 * 1024**2


def main() -> None:
    """Start a world of each size, and publish what its ranks measured."""
    made = parser(__doc__, repeats=7)
    made.add_argument(
        "--ranks", type=positive_numbers, help="world sizes, comma-separated; default: 2,4, or 2 (pause, load)"
    )
    made.add_argument("--pause", action="store_true", help="measure the pause of a save in the background instead")
    made.add_argument("--load", action="store_true", help="measure a resume instead")
    made.add_argument("--layers", type=int, help="each with 12.6 MB of state; default: 24, or 160 (pause, load)")
    made.add_argument("--checkout", type=Path, default=ROOT, help="measure the hpctrain of this folder")
    asked = made.parse_args()
    asked.layers = asked.layers or (160 if asked.pause or asked.load else 24)
    size = f"{asked.layers * LAYER_BYTES / 1e9:.2f} GB"
    if asked.load:
        to_dcp = {f"times {peer}": {name: [peer] for name in (*OURS, ONLY_HASH)} for peer in PEERS}
        report = Report("saving", LOAD.format(size=size), "ms", to_dcp, (*OURS, *PEERS), variant="load")
        publish(measure_resumes(asked.ranks or [2], asked), report, asked)
        return
    if asked.pause:
        peers = ["async_save", "async_save_cached"]
        ratios = {
            "times copy": {name: ["copy"] for name in ("background", *peers)},
            "times best peer": {"background": peers},
        }
        report = Report("saving", PAUSE.format(size=size), "ms", ratios, ("background", *peers), variant="pause")
        publish(measure("pause.py", {"disk": None}, asked.ranks or [2], asked), report, asked)
        return
    comparisons = {"times alone": {"together": ["alone"]}, "times plain": {"encrypted": ["together"]}}
    report = Report("saving", (__doc__ or "").strip(), "s", comparisons, ("alone", "together", "encrypted"))
    publish(measure("rank.py", PLACES, asked.ranks or [2, 4], asked), report, asked)


def measure(
    program: str, places: Mapping[str, str | None], worlds: Sequence[int], asked: Namespace
) -> Iterator[Sample]:
    """All samples of a program whose contenders take turns in the same processes."""
    for place, parent in places.items():
        for ranks in worlds:
            with new_folder(parent, asked.checkout) as folder:
                launch(program, ranks, folder, [str(folder), str(asked.repeats), str(asked.layers)])
                for sample in read_samples(folder / "samples.jsonl"):
                    yield replace(sample, case={"place": place, **sample.case})


def measure_resumes(worlds: Sequence[int], asked: Namespace) -> Iterator[Sample]:
    """All samples of `--load`."""
    for ranks in worlds:
        with new_folder(PLACES["disk"], asked.checkout) as folder:
            launch_world = partial(launch, "load.py", ranks, folder)
            for repeat, contender, seconds in resumes(launch_world, folder, asked.layers, asked.repeats):
                yield Sample({"place": "disk", "ranks": ranks}, contender, repeat, seconds)


@contextmanager
def new_folder(parent: str | None, checkout: Path) -> Iterator[Path]:
    """A temporary folder for checkpoints. It has a link to the hpctrain that is measured."""
    with tempfile.TemporaryDirectory(dir=parent) as folder:
        Path(folder, "hpctrain").symlink_to(checkout.resolve() / "hpctrain")
        yield Path(folder)


def launch(program: str, ranks: int, folder: Path, arguments: Sequence[str]) -> None:
    """Run a program of this benchmark to its end, with the hpctrain that `folder` links to."""
    environment = {**tuned(ranks), "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
    finish(start([str(Path(__file__).with_name(program)), *arguments], ranks, environment), LONGEST_SECONDS)


if __name__ == "__main__":
    main()
