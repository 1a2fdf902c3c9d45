"""What does a step cost if the model computes almost nothing, as a small model on a GPU does?

The model is an MLP of width 16, with 4 or 300 weight arrays. A step has 32 samples over all ranks, and uses Adam, which
is fused in torch. All contenders start with the same weights, and read the same batches without shuffling. They must
end with the same validation loss.

- hpctrain on torch: a job with the built-in MLP (job), a `Task` (task), a loop with `Run` (run), a loop with only
  `distribute` (distribute), and a loop with Horovod's API (horovod_api).
- hpctrain on NumPy: the same job (numpy_job), and a loop with `Run` (numpy_loop).
- Tools, which read their batches with DataLoader: ddp, accelerate and lightning. ddp_tuned indexes tensors instead.
- Bounds: a plain loop that indexes tensors (plain), and one with the layers of `hpctrain.nn` (numpy_plain). They run on
  all ranks at once, but do not communicate.

Microseconds of a step on the slowest rank. A sample is the mean of consecutive steps, timed from one forward pass to
the next, so it includes reading and logging. Contenders alternate, and ratios are computed within a repeat.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from importlib.util import find_spec
from math import isclose
from pathlib import Path
from statistics import fmean

from benchmarks.fixed_cost.nn_model import write_work
from benchmarks.fixed_cost.worlds import Program, started_world
from benchmarks.harness.arguments import parser, positive, positive_numbers, some_of
from benchmarks.harness.launch import PYTHON
from benchmarks.harness.machine import ROOT, versions
from benchmarks.harness.measure import in_turns
from benchmarks.harness.peers import TRAINERS, add_option, pythons
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample

# Contender -> the end of the name of its module. Each module has its own processes, so no tool patches another's torch.
OURS = {
    "job": "hpctrain",
    "task": "hpctrain",
    "run": "hpctrain",
    "distribute": "hpctrain",
    "horovod_api": "horovod_api",
    "numpy_job": "numpy",
    "numpy_loop": "numpy",
}
TOOLS = {"ddp": "ddp", "ddp_tuned": "ddp", "accelerate": "accelerate", "lightning": "lightning"}
BOUNDS = {"plain": "ddp", "numpy_plain": "numpy"}
MODULES = OURS | TOOLS | BOUNDS
OTHER = "other_"  # begins the names of the contenders of --other
BOUND_OF = {
    name: ["numpy_plain" if "numpy" in name else "plain"] for name in (*OURS, *TOOLS, *(OTHER + name for name in OURS))
}
LOSS_TOLERANCE = 1e-4


@dataclass(frozen=True)
class Contender:
    """A function, by its name in the module of `program`."""

    function: str
    program: Program


def main() -> None:
    """Measure and publish."""
    options = parser(__doc__, repeats=5)
    options.add_argument("--ranks", type=some_of(["1", "2", "4", "8"]), default="1,2", help="world sizes")
    options.add_argument("--arrays", type=positive_numbers, default="4,300", help="weight arrays of the models")
    options.add_argument("--steps", type=positive, help="timed steps of a sample; by default, fewer for more arrays")
    options.add_argument("--contenders", type=some_of(MODULES), default=",".join(MODULES), help="comma-separated")
    options.add_argument("--other", type=Path, help=f"another checkout of hpctrain: adds the contenders {OTHER}*")
    add_option(options)
    asked = options.parse_args()
    if any(number < 4 or number % 2 for number in asked.arrays):
        options.error("--arrays takes even numbers from 4, because each layer has a weight and a bias")
    if asked.other and not (asked.other / "hpctrain" / "__init__.py").exists():
        options.error(f"--other: {asked.other} has no package hpctrain")

    contenders = choose_contenders(asked)
    if not contenders:
        options.error("none of these contenders is installed")
    comparisons = {
        "times plain": BOUND_OF,
        "times best tool": {name: [*TOOLS] for name in OURS},
        "times other": {name: [OTHER + name] for name in OURS},
    }
    environment = {
        TRAINERS[tool]: versions(contenders[tool].program.python, tool, "torch")
        for tool in ("accelerate", "lightning")
        if tool in contenders
    }
    report = Report("fixed_cost", (__doc__ or "").strip(), "us", comparisons, environment=environment)
    samples = (sample for ranks in asked.ranks for sample in measure(contenders, int(ranks), asked))
    publish(samples, report, asked)


def choose_contenders(asked: argparse.Namespace) -> dict[str, Contender]:
    """Those that are asked for and installed, in the order in which they run."""
    tools = {TOOLS[name] for name in asked.contenders if name in TOOLS}
    # Imports are not timed, so a tool needs its own environment only if this one lacks the tool.
    python_of = {tool: PYTHON for tool in tools if tool == "ddp" or find_spec(tool)}
    python_of |= pythons((tools - python_of.keys()) | {name for name, _ in asked.peer}, asked.peer)
    contenders = {}
    for name in asked.contenders:
        module = f"benchmarks.fixed_cost.with_{MODULES[name]}"
        if name in OURS or name == "numpy_plain":
            contenders[name] = Contender(name, Program(module, PYTHON, ROOT))
        elif name == "plain" or MODULES[name] in python_of:
            contenders[name] = Contender(name, Program(module, python_of.get(MODULES[name], PYTHON), None))
        if name in OURS and asked.other:
            contenders[OTHER + name] = Contender(name, Program(module, PYTHON, asked.other.resolve()))
    return contenders


def measure(contenders: Mapping[str, Contender], ranks: int, asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples of one world size."""
    with tempfile.TemporaryDirectory() as top, ExitStack() as stack:
        programs = dict.fromkeys(contender.program for contender in contenders.values())
        worlds = {program: stack.enter_context(started_world(program, ranks)) for program in programs}
        for world in worlds.values():
            world.wait_until_ready()

        for num_arrays in asked.arrays:
            print(f"measuring {num_arrays} weight arrays on {ranks} ranks", flush=True)
            data_file = Path(top, f"{num_arrays}.npz")
            write_work(data_file, num_arrays, asked.steps or max(10, 800 // num_arrays))
            losses = {}
            for repeat, name in in_turns(contenders, asked.repeats):
                contender = contenders[name]
                run_dir = Path(top, f"{num_arrays}-{name}-{repeat}")
                outcomes = worlds[contender.program].run(contender.function, data_file, run_dir)
                for step in ("training", "evaluation"):
                    case: dict[str, str | int] = {"step": step, "arrays": num_arrays, "ranks": ranks}
                    yield Sample(case, name, repeat, max(outcome[step] for outcome in outcomes))
                if ranks == 1 or name not in BOUNDS:
                    losses[name] = fmean(outcome["loss"] for outcome in outcomes)
            if not all(isclose(loss, max(losses.values()), rel_tol=LOSS_TOLERANCE) for loss in losses.values()):
                raise SystemExit(f"the contenders have not done the same work: their losses are {losses}")


if __name__ == "__main__":
    main()
