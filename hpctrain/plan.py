"""`python -m hpctrain.plan [JOB.toml] --ranks N --nodes M`: predicts mesh, memory, traffic and speed of a job."""

from __future__ import annotations

import gc
import re
import shutil
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from heapq import nsmallest
from itertools import groupby
from typing import TYPE_CHECKING

from hpctrain.base.formatting import columns, count, duration, interval, percent, rate, size
from hpctrain.base.printable import say
from hpctrain.comm.rank_ranges import ranges
from hpctrain.errors import InputError, is_out_of_memory
from hpctrain.job.arguments import Parser, positive, reporting_errors
from hpctrain.job.command_line import parse
from hpctrain.job.load import load_job
from hpctrain.job.pretrained import setting_that_needs_weights
from hpctrain.launch.hash_seed import restart_with_hash_seed
from hpctrain.launch.user_key import keyring_of

if TYPE_CHECKING:  # --help loads no NumPy
    from hpctrain.costs.mesh_step import MeshStep
    from hpctrain.job.settings import Job
    from hpctrain.layout.schedules.cut import BlockCost
    from hpctrain.train.forecast.node_model import NodeModel
    from hpctrain.train.forecast.step_forecast import JobForecast

_WIDTH = 100  # width of the schedule without a terminal
_GPU_LINK = "pcie4"
_MOST_ROWS = 32  # of a table with a row for each node
_MOST_LETTERS = 60  # of a set of ranks

_DESCRIPTION = """\
Shows what to expect of a job before it runs: the parts of the model on each rank, memory, bytes sent, the schedule and
the time of a step, and whether plain data parallelism would be faster. With parallel.strategy=auto it first shows the
strategy that would be selected, and the alternatives.

  python -m hpctrain.plan job.toml --ranks 8 --nodes 2 parallel.pipeline=4

Does not start MPI. It times the blocks of the model on this machine, and assumes that all nodes are like this one.
For a model that is too large to be timed here, it shows memory and bytes from the shapes alone.
On a machine with a GPU, each rank gets one like it. Elsewhere --gpu-memory shows memory and bytes of a job on GPUs.

For a pretrained model, --gpu-memory needs only its config.json. It says whether the job fits, and which settings would
make it fit. With --gpu-link, it loads the model and the data as for other jobs.

  python -m hpctrain.plan tune.toml --ranks 4 --gpu-memory 40GB
"""


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Print the plan; return the exit code: 0 done, 2 bad input."""
    given = _parser().parse_intermixed_args(sys.argv[1:] if arguments is None else arguments)
    request = parse(given.job)
    job = load_job(request.job, request.overrides)
    with keyring_of(job.checkpoint).in_use():
        say(_text(job, given))
    return 0


def _parser() -> Parser:
    parser = Parser("python -m hpctrain.plan", description=_DESCRIPTION)
    parser.add_argument("job", nargs="*", metavar="JOB.toml section.key=value", help="as for python -m hpctrain.train")
    parser.add_argument("--ranks", type=positive, default=1, metavar="N", help="total number of ranks; default: 1")
    parser.add_argument("--nodes", type=positive, default=1, metavar="N", help="default: 1")
    parser.add_argument(
        "--link", default="10gbit", help="link between nodes: a name, or values such as 2us,24GB/s; default: 10gbit"
    )
    parser.add_argument(
        "--gpu-link", help=f"link between the GPUs of a node: a name, such as nvlink4, or values; default: {_GPU_LINK}"
    )
    parser.add_argument("--gpu-memory", type=_gigabytes, metavar="GB", help="of each GPU; default: what is free here")
    return parser


def _gigabytes(text: str) -> int:
    return positive(re.sub(r"(?i)(?<=\d) ?G(i?B)?$", "", text))


def _text(job: Job, given: Namespace) -> str:
    gc.disable()  # a long schedule is millions of small objects, which it would search again and again
    try:
        return "\n".join(_plan(job, given))
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        from hpctrain.train.forecast.memory_check import explained

        raise explained(error, job) from error
    finally:
        gc.enable()


def _plan(job: Job, given: Namespace) -> Iterator[str]:
    """The lines, section by section."""
    num_ranks, num_nodes, link = given.ranks, given.nodes, given.link
    if num_ranks % num_nodes:
        raise InputError(
            f"--ranks {num_ranks} --nodes {num_nodes}: all nodes must have the same number of ranks: use a multiple"
        )
    from hpctrain.costs.links import link_of
    from hpctrain.launch.cores import cores_of_node, set_threads
    from hpctrain.launch.environment import chosen_threads
    from hpctrain.parallel.plan import Plan
    from hpctrain.torch_support import kernels
    from hpctrain.train.build_trainer import workload_alone
    from hpctrain.train.engines.build_engine import import_library
    from hpctrain.train.forecast.memory_check import check_threads
    from hpctrain.train.forecast.node_model import NodeModel
    from hpctrain.train.forecast.step_forecast import forecast_job
    from hpctrain.train.free_memory import has_gpu

    nodes = NodeModel(num_ranks // num_nodes, link_of(link))
    Plan.fit(job.parallel, num_ranks, [rank // nodes.ranks_per_node for rank in range(num_ranks)])
    check_threads(job.run.threads, job.model.engine)
    # with the same number of threads as ranks
    set_threads(chosen_threads(job.run.threads) or max(1, cores_of_node() // nodes.ranks_per_node))
    import_library(job.model.engine)
    if job.model.pretrained and given.gpu_memory and not given.gpu_link and job.run.device != "cpu":
        if setting := setting_that_needs_weights(job):
            say(f"hpctrain: with {setting}, the plan needs the model's weights and the data", file=sys.stderr)
        else:
            yield from _from_config(given)
            return
    gpu_is_here = has_gpu(job.model.engine, job.run.device)
    if gpu_is_here or given.gpu_memory or given.gpu_link:
        job, nodes = _on_gpus(job, nodes, given, gpu_is_here=gpu_is_here)
        yield f"a GPU with {size(nodes.gpu_bytes)} for each rank, linked by {given.gpu_link or _GPU_LINK} in a node\n"
    with kernels.using(job.run.kernels), workload_alone(job) as workload:
        if job.parallel.strategy == "auto":
            from hpctrain.train.forecast.choose_strategy import choose_alone

            choice = choose_alone(job, workload, num_ranks, nodes)
            yield f"{choice}\n"
            job = choice.taken.job
        forecast = forecast_job(job, workload, num_ranks, nodes)
    yield from _mesh(forecast.asked)
    yield from _memory(forecast)
    yield from _traffic(job, forecast.asked)
    if forecast.not_timed:
        yield f"\nno forecast of the time: {forecast.not_timed}"
        return
    yield from _sums(forecast.asked)
    if nodes.gpu_bytes and not gpu_is_here:
        yield "\nno forecast of the time: this machine has no GPU on which to time the model"
        return
    if forecast.asked.num_stages > 1:
        yield from _schedule(job, forecast.asked)
    yield from _seconds(forecast, link if num_nodes > 1 else "")


def _from_config(given: Namespace) -> Iterator[str]:
    from hpctrain.pretrained.memory.torch_advice import MemoryAdvice

    request = parse(given.job)

    def job_with(settings: Sequence[str]) -> Job:
        return load_job(request.job, [*request.overrides, *settings])

    return MemoryAdvice(job_with, given.ranks, given.ranks // given.nodes, given.gpu_memory * 1e9).lines()


def _on_gpus(job: Job, nodes: NodeModel, given: Namespace, *, gpu_is_here: bool) -> tuple[Job, NodeModel]:
    """The job as this machine can measure it, and the nodes with GPUs."""
    from hpctrain.collectives.group import Group
    from hpctrain.comm.solo import Solo
    from hpctrain.costs.links import GPU_LINKS, Links, link_of
    from hpctrain.run.gpu import use_gpu

    if job.model.engine == "numpy" or job.run.device == "cpu":
        raise InputError(
            "--gpu-link and --gpu-memory do not apply with model.engine=numpy or run.device=cpu: omit them"
        )
    if not gpu_is_here:
        if not given.gpu_memory or job.parallel.strategy == "auto":
            raise InputError(
                "this machine has no GPU on which to time the model: plan on a node with one; or give --gpu-memory and "
                "a parallel.strategy other than auto, for memory and bytes"
            )
        model = job.model.model_copy(update={"engine": job.model.engine.replace("cupy", "numpy")})
        job = job.model_copy(update={"model": model, "run": job.run.model_copy(update={"device": "cpu"})})
    link = link_of(given.gpu_link or _GPU_LINK, GPU_LINKS)
    gpu = None if given.gpu_memory else use_gpu(job.model.engine, job.run.device, Group(Solo()))
    memory = gpu.free_bytes() if gpu else given.gpu_memory * 1e9
    is_staged = job.comm.device_path not in ("auto", "nccl")
    return job, replace(nodes, inside=Links(link, link), gpu_bytes=memory, is_staged=is_staged)


def _mesh(step: MeshStep) -> Iterator[str]:
    """The ranks of each stage on each node."""
    axes = " x ".join(f"{axis}({degree})" for axis, degree in reversed([*step.mesh.axes.items()]) if degree > 1)
    yield f"mesh: {axes or 'one rank'}"
    stages, num_nodes = [step.ranks(stage) for stage in range(step.num_stages)], step.mesh.size // step.ranks_per_node
    places = [[list[int]() for _ in stages] for _ in range(min(num_nodes, _MOST_ROWS))]  # by node and stage
    for stage, ranks in enumerate(stages):
        for rank in ranks:
            if (node := rank // step.ranks_per_node) < _MOST_ROWS:
                places[node][stage].append(rank)
    rows = [[f"node {node}", *map(_some_ranks, of_node)] for node, of_node in enumerate(places)]
    yield from columns([["ranks", *_stages(step)], *rows])
    if num_nodes > _MOST_ROWS:
        yield f"  and {count(num_nodes - _MOST_ROWS, 'more node')}"


def _some_ranks(ranks: list[int]) -> str:
    text = ranges(ranks)
    return text if len(text) <= _MOST_LETTERS else f"{text[:_MOST_LETTERS].rpartition(',')[0]},..."


def _memory(forecast: JobForecast) -> Iterator[str]:
    step = forecast.asked
    memory = [step.memory(stage) for stage in range(step.num_stages)]
    if forecast.frozen_bytes:
        memory = [replace(stage, weights=stage.weights + forecast.frozen_bytes) for stage in memory]
    yield "\nmemory of a rank"
    yield from columns(
        [
            ["", *_stages(step)],
            ["weights", *(size(its.weights) for its in memory)],
            ["gradients", *(size(its.gradients) for its in memory)],
            ["optimizer", *(size(its.optimizer) for its in memory)],
            ["activations", *(size(its.activations) for its in memory)],
            ["total", *(size(its.total) for its in memory)],
        ]
    )
    if step.shares_memory and step.num_holders > 1:
        yield "  Replicas on one node share one copy of weights and optimizer state; each rank shows its part."
    if forecast.not_timed:
        is_known = any(stage.activations for stage in memory)
        yield f"  From shapes alone: activations are {'a lower bound' if is_known else 'unknown'}."
    if max(its.total for its in memory) > forecast.free_bytes:
        yield f"  TOO MUCH: {_holder(step)} has {size(forecast.free_bytes)} for each rank."


def _traffic(job: Job, step: MeshStep) -> Iterator[str]:
    parts = "positions of sequences" if job.model.kind == "transformer" else "rows of images"
    rows = [
        *_by_nodes(step.activations(), "activations and their gradients", "activations"),
        *_by_nodes(step.exchanged("domain"), parts, parts),
    ]
    inside, out = step.gradients()
    rows += [["gradients of weights, inside a node", size(inside)]] if inside else []
    rows += [["gradients of weights, from each node to others", size(out)]] if out else []
    if rows:
        yield "\nbytes in a step"
        yield from columns(rows)


def _by_nodes(sent: Mapping[tuple[int, int], float], inside: str, between: str) -> Iterator[list[str]]:
    """Rows for the bytes from node to node; `inside` and `between` name what is sent."""
    pairs = [pair for pair, num_bytes in sent.items() if num_bytes]
    for source, dest in nsmallest(_MOST_ROWS, pairs):
        yield [f"{inside if source == dest else between}, {_way(source, dest)}", size(sent[source, dest])]
    if len(pairs) > _MOST_ROWS:
        yield [f"{between}, in all {len(pairs):,} directions", size(sum(sent.values()))]


def _sums(step: MeshStep) -> Iterator[str]:
    """What ranks that divide layers sum or exchange in each layer; neighbouring layers with equal numbers are in one
    row.
    """
    rows = []
    for (forward, backward), run in groupby(range(len(step.costs)), lambda block: _in_parts(step.costs[block])):
        if forward or backward:
            rows.append([ranges(run), size(forward), size(backward)])
    if rows:
        sharing = f"activations that {step.mesh.axes['tensor']} ranks sum"
        if step.mesh.axes["experts"] > 1:
            sharing = f"tokens that each of {step.mesh.axes['experts']} ranks sends to experts and receives"
        yield f"\n{sharing}, in each block of the model and micro-batch"
        yield from columns([["blocks", "forward", "backward"], *rows])


def _in_parts(block: BlockCost) -> tuple[float, float]:
    """Bytes of activations that ranks sum or exchange, forward and backward, because each has a part of a layer."""
    forward, backward = (sum(its.num_bytes for its in each if its.axis != "domain") for each in block.exchanges)
    return forward, backward


def _way(source: int, dest: int) -> str:
    return f"inside node {source}" if source == dest else f"from node {source} to node {dest}"


def _schedule(job: Job, step: MeshStep) -> Iterator[str]:
    from hpctrain.layout.schedules.draw import draw

    waits = percent(step.timeline.bubble)
    kind = f"{job.parallel.schedule}, {step.schedule.micro_batches} micro-batches"
    yield f"\nschedule: {kind}; stages wait {waits} of the time"
    width = shutil.get_terminal_size((_WIDTH, 0)).columns - len("  stage 00  ")
    yield from (f"  {line}" for line in draw(step.timeline, width).splitlines())


def _seconds(forecast: JobForecast, link: str) -> Iterator[str]:
    steps = [forecast.asked, *([forecast.data_parallel] if forecast.data_parallel else [])]
    parts = [_parts(step) for step in steps]
    yield f"\na step of {forecast.batch_size:,} samples{f', with links of {link} between nodes' * bool(link)}"
    yield from columns(
        [
            ["", "this job", "data parallel"][: 1 + len(steps)],
            *([name, *(duration(its[name]) for its in parts)] for name in parts[0] if any(its[name] for its in parts)),
            ["total", *(interval(step.seconds, *step.interval, duration) for step in steps)],
            ["samples a second", *(rate(forecast.batch_size / step.seconds) for step in steps)],
        ]
    )
    if forecast.data_parallel:
        yield "\n" + _verdict(forecast.asked, forecast.data_parallel, forecast.free_bytes)


def _parts(step: MeshStep) -> dict[str, float]:
    """Seconds of a step by activity, mean over ranks."""
    waits = step.timeline.makespan * step.timeline.bubble
    return {
        "computing": step.timeline.makespan - waits - step.exchange_seconds,
        "summing or exchanging activations": step.exchange_seconds,
        "waiting for other stages": waits,
        "summing gradients": step.sync_seconds,
        "updating weights": step.update_seconds,
        "hooks and metrics": step.overhead_seconds,
    }


def _verdict(asked: MeshStep, other: MeshStep, free_bytes: float) -> str:
    """Whether plain data parallelism would be faster, and the part of a step that causes most of the difference."""
    needed = other.memory(0).total
    cuts = [axis for axis, degree in asked.mesh.axes.items() if axis != "data" and degree > 1]
    if needed > free_bytes:
        return (
            f"Plain data parallel would need {size(needed)} for each rank, but {_holder(other)} has only "
            f"{size(free_bytes)}: keep {' and '.join(f'parallel.{axis}' for axis in cuts)}."
        )
    settings = " ".join(f"parallel.{axis}=1" for axis in cuts)
    if asked.may_take_as_long_as(other):
        return f"Plain data parallel ({settings}) may take equally long, and is simpler."
    here, there, is_faster = _parts(asked), _parts(other), other.seconds < asked.seconds
    part = max(here, key=lambda name: (here[name] - there[name]) * (1 if is_faster else -1))
    ratio = asked.seconds / other.seconds
    would = f"be {ratio:.2g} times as fast" if is_faster else f"take {1 / ratio:.2g} times as long"
    return (
        f"Plain data parallel ({settings}) would {would}:\n"
        f"{part} takes {duration(there[part])} there, and {duration(here[part])} here."
    )


def _holder(step: MeshStep) -> str:
    return "a GPU" if step.strategy.on_gpus else "this node"


def _stages(step: MeshStep) -> list[str]:
    return [f"stage {stage}" for stage in range(step.num_stages)]


if __name__ == "__main__":
    restart_with_hash_seed()
    sys.exit(main())
