"""Fills the marked tables of README and the manual from the kept results: `python -m scripts.make_performance`."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median, mode

from benchmarks.all_reduce import __main__ as all_reduce
from benchmarks.campaign.parts import PARTS
from benchmarks.fixed_cost import __main__ as fixed_cost_benchmark
from benchmarks.harness.machine import ROOT
from benchmarks.harness.page import SCALES, digits, markdown
from benchmarks.harness.peers import MPIS, TRAINERS
from benchmarks.harness.result_files import KEPT, read_environment
from benchmarks.harness.samples import read_samples
from benchmarks.harness.summary import Spread, summarise
from benchmarks.harness.verdict import MEMORY, TIME, verdict
from benchmarks.kernels import __main__ as kernels
from benchmarks.latency import __main__ as latency
from benchmarks.reproduce import summary as reproduced
from benchmarks.trainers import __main__ as trainers
from scripts import step_collectives
from scripts.tally import Kind, tally

PAGES = [
    ROOT / page for page in ("README.md", "docs/performance.md", "docs/reproduced.md", "docs/reference/parallelism.md")
]
BLOCK = re.compile(r"(<!-- table: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
FIXED_COST = "fixed_cost/result"
HEADER = ["case", "hpctrain", "baseline", "kind", "verdict"]
# How the pages call the cases and peers of the results.
NAMES = {
    "cnn": "CNN",
    "gpt": "GPT",
    "mlp": "MLP",
    "mlp_adam": "MLP with Adam",
    "resnet": "ResNet-18",
    "lstm": "LSTM",
    "encoder": "torch's encoder",
    "vit": "ViT",
    "bert": "BERT",
    "llama": "Llama",
    "hdf5-contiguous": "contiguous HDF5",
    "hdf5-chunks": "HDF5 in chunks of 128 rows",
    "hdf5-gzip": "compressed HDF5",
    "jpeg-first": "JPEGs, first epoch",
    "jpeg-later": "JPEGs, later epochs",
    "jpeg-shrunk-first": "JPEGs, first epoch, `data.shrink_to=256`",
    "jpeg-shrunk-later": "JPEGs, later epochs, `data.shrink_to=256`",
    "jpeg": "JPEGs",
    "table": "Parquet",
    "table-light": "Parquet",
    "maps-light": "HDF5",
    "script": "plain script",
    "script_prepared": "caching script",
    "memory": "one node",
    "1gbit": "1 Gbit/s",
    "100mbit": "100 Mbit/s",
    "loop": "plain loop",
    "bare": "plain loop",
    "short": "1,000 time steps",
    "ddp_tuned": "DDP",
    "ddp_zero": "DDP with ZeRO",
    "ddp_gloo": "Gloo",
    "fsdp2_gloo": "Gloo",
    "mpi_flat": "mpi4py",
    "built_in": "the built-in model",
    "trl": "TRL",
    "trl_returning": "TRL",
    "torch_1f1b": "torch's 1F1B",
    "pipelining": "torch's 1F1B",
    "dtensor": "DTensor",
    "threads": "2 threads",
    "fully_shard": "FSDP2",
    "mpi4py + torch": "imports only",
    "mpi4py + imports": "imports only",
    "forked torch": "imports only",
    "DataLoader": "DataLoader, no cache",
    "DataLoader, in memory, measuring": "DataLoader",
    "DataLoader, in memory": "DataLoader, statistics given",
    "together": "unencrypted",
    "opacus": "Opacus",
    "opacus_ghost": "Opacus",
    "native": "`MPI_Allreduce`",
    "dcp_manual": "DCP",
    "dcp_tuned": "DCP, tuned",
    "barriers": "barriers only",
    "transformers_64": "`generate`, batches of 64",
    "async_save": "`async_save`",
    "async_save_cached": "`async_save`",
    "horovod_tuned": "Horovod",
    "replicas": "data-parallel",
    "shards": "sharded",
    "tensor": "tensor-parallel",
    "job, replicas": "job, data-parallel",
    "job, stages": "job, pipeline",
    "cost of a kill": "time lost per kill",
    "restarts": "restart after a kill",
    "digits-2": "digits, 2 ranks",
    "digits-8": "digits, 8 ranks",
    **TRAINERS,
}
NAMES |= {f"{mpi} {form}": mpi for mpi in MPIS.values() for form in all_reduce.PEER_FORMS.values()}
FIXED_COST_TITLES = {
    "plain": "plain loop",
    "job": "hpctrain: job",
    "task": "hpctrain: task",
    "run": "hpctrain: `Run`",
    "distribute": "hpctrain: `distribute` alone",
    "horovod_api": "hpctrain: Horovod's API",
    "ddp_tuned": "DDP, indexing tensors",
    "ddp": "DDP",
    "accelerate": "Accelerate",
    "lightning": "Lightning",
    "numpy_plain": "plain loop on NumPy",
    "numpy_job": "hpctrain: job on NumPy",
    "numpy_loop": "hpctrain: `Run` on NumPy",
}
# Results, with their commits, whose peers lacked one of our optimisations. A new measurement ends the mark.
WITH_WEAKER_PEER: dict[tuple[str, str], str] = {}


@dataclass(frozen=True)
class Pair:
    """A contender of hpctrain beside the best of some peers, in the cases of a result that `only` selects.

    `kind` is that of all its peers. For other peers, write a new pair: `replace` would keep the kind unseen.
    """

    result: str
    title: str
    peers: Collection[str]
    kind: Kind
    only: Mapping[str, Collection[str | int]] = field(default_factory=dict)
    ours: str = "hpctrain"
    unit: str = "ms"

    @property
    def weakness(self) -> str:
        """What the peer lacked when the kept result was measured, if anything."""
        commit = read_environment(KEPT / f"{self.result}.jsonl").get("git")
        return WITH_WEAKER_PEER.get((self.result, str(commit)), "")

    def lines(self) -> Iterator[list[str]]:
        samples = read_samples(KEPT / f"{self.result}.jsonl")
        chosen = (sample for sample in samples if all(sample.case[key] in self.only[key] for key in self.only))
        rows = summarise(chosen, {"peer": {self.ours: self.peers}}, ())
        compared = [row for row in rows if row.ratios]
        if not compared:
            raise SystemExit(f'{self.result} has no samples for "{self.title}": see benchmarks/campaign/parts.py')
        words = MEMORY if self.unit == "MiB" else TIME
        mark = "†" if self.weakness else ""
        for row in compared:
            peers = (other for other in rows if other.case == row.case and other.contender in self.peers)
            peer = min(peers, key=lambda other: other.value.median)
            case = {key: NAMES.get(value, value) for key, value in row.case.items()}
            if "ranks" in case:
                case["ranks"] = "1 rank" if case["ranks"] == 1 else f"{case['ranks']} ranks"
            yield [
                self.title.format(**case),
                cell(row.value, self.unit),
                f"{NAMES.get(peer.contender, peer.contender)}{mark}: {cell(peer.value, self.unit)}",
                self.kind.value,
                verdict(row.turns["peer"], words),
            ]


def cell(value: Spread, unit: str, with_quartiles: bool = True) -> str:
    middle, low, high = (digits(SCALES[unit] * number) for number in (value.median, value.low, value.high))
    text = f"{middle} {unit.replace('us', 'µs')}"
    if with_quartiles and low != high:
        text += f" ({low}\N{EN DASH}{high})"
    return text


def table(pairs: Collection[Pair]) -> str:
    lines = [line for pair in pairs for line in pair.lines()]
    text = markdown([HEADER, *lines])
    if weaknesses := dict.fromkeys(pair.weakness for pair in pairs if pair.weakness):
        text += "\n\n† This may flatter hpctrain. " + "\n".join(weaknesses)
    return text


def compare(*pairs: Pair) -> str:
    return f"{table(pairs)}\n\n{commands(*(pair.result for pair in pairs))}"


def commands(*results: str) -> str:
    """What the campaign runs to get these results, and where they were measured, unless that is usual."""
    lines = []
    for part in PARTS:
        if shown := [path for path in part.paths if path in results]:
            place = measured_on(shown[0])
            command = f"`python -m benchmarks.{part.command}`"
            lines.append(command if place == usual_place() else f"{command}; measured at {place}")
    return f"<small>{'<br>'.join(lines)}</small>"


def tools() -> str:
    """A row for each tool, and a column for each job."""
    header, cells = ["tool"], {name: list[str]() for name in trainers.CONTENDERS}
    for result in OF_TOOLS:
        rows = summarise(read_samples(KEPT / f"{result}.jsonl"), {}, ())
        values = {(row.contender, row.case["measured"]): row.value for row in rows}
        job = str(rows[0].case["job"])
        header.append(NAMES.get(job, job))
        for name, of_tool in cells.items():
            figures = (cell(values[name, key], trainers.UNITS[key], key == "job") for key in ("job", "step", "memory"))
            of_tool.append(", ".join(figures))
    lines = [[NAMES.get(name, name) + ", tuned" * (name in trainers.TUNED), *cells[name]] for name in cells]
    return markdown([header, *lines])


def rates() -> str:
    """A row for each model, and a column for each way to train it."""
    result = "kernels/result"
    rows = summarise(read_samples(KEPT / f"{result}.jsonl"), kernels.COMPARISONS, ())
    cells: dict[str, dict[str, str]] = {}
    for row in rows:
        if slower := row.ratios.get("times product"):
            middle, low, high = (f"{100 / factor:.0f}" for factor in (slower.median, slower.high, slower.low))
            spread = f" ({low}\N{EN DASH}{high})" if low != high else ""
            of_model = cells.setdefault(NAMES[str(row.case["model"])], {})
            of_model[row.contender] = f"{kernels.gflops(row):.0f}, {middle}%{spread}"
    lines = [[model, *(of_model.get(name, "") for name in kernels.CONTENDERS)] for model, of_model in cells.items()]
    limit = median(kernels.gflops(row) for row in rows if row.contender == "product")
    shown = markdown([["model", "plain torch", "torch, tuned", "hpctrain", "NumPy engine"], *lines])
    return f"The median limit was {limit:.0f} GFLOP/s.\n\n{shown}\n\n{commands(result)}"


def fixed_cost(step: str, contenders: Collection[str] = FIXED_COST_TITLES) -> str:
    """A row for each interface, and a column for each model and number of ranks. A cell has the ratio to the bound."""
    samples = (sample for sample in read_samples(KEPT / f"{FIXED_COST}.jsonl") if sample.case["step"] == step)
    cells: dict[str, dict[str, str]] = {}
    for row in summarise(samples, {"plain": fixed_cost_benchmark.BOUND_OF}, ()):
        text = f"{digits(row.value.median * SCALES['ms'])} ms"
        if row.ratios:
            text += f" ({row.ratios['plain'].median:.2f}\N{MULTIPLICATION SIGN})"
        ranks = "1 rank" if row.case["ranks"] == 1 else f"{row.case['ranks']} ranks"
        cells.setdefault(row.contender, {})[f"{row.case['arrays']} arrays, {ranks}"] = text
    lines = [[FIXED_COST_TITLES[name], *cells[name].values()] for name in contenders if name in cells]
    return markdown([[f"{step} step", *cells["plain"]], *lines])


def with_latency() -> str:
    """With the round trip that was measured."""
    result, steps = "latency/result", {"measured": ["step"]}
    pings = (
        sample.value for sample in read_samples(KEPT / f"{result}.jsonl") if sample.contender == latency.ROUND_TRIP
    )
    pairs = [
        Pair(result, "all-reduce, {of}", latency.PEERS, Kind.TOOL, {"measured": ["all-reduce"]}),
        Pair(result, "step, {of}", latency.PEERS, Kind.TOOL, steps),
        Pair(result, "step, {of} without MPI", ["ddp"], Kind.TOOL, steps, ours="hpctrain_no_mpi"),
        Pair(
            result,
            "validation and checkpoint",
            latency.PEERS,
            Kind.TOOL,
            {"measured": ["validation and save"], "of": ["replicas"]},
        ),
        Pair(result, "start, {of}", latency.PEERS, Kind.TOOL, {"measured": ["before the first step"]}, unit="s"),
    ]
    return f"A round trip took {digits(1e3 * median(pings))} ms.\n\n{compare(*pairs)}"


def machine() -> str:
    place = usual_place()
    text = f"Unless a table says otherwise, it was measured at {place}."
    if not ("AMD" in place and "AVX-512" in place):
        onednn = "[oneDNN for matrix products](fast_steps.md#matrix-products-on-cpus)"
        return f"{text} On that processor, neither hpctrain nor the baselines use {onednn}."
    return text


def readme_fixed_cost() -> str:
    shown = fixed_cost("training", ["plain", "job", "task", "run", "ddp", "accelerate", "lightning"])
    place = measured_on(FIXED_COST).partition(", ")[2]
    return f"{shown}\n\nIt was measured {place}. The other tools communicate through Gloo."


def usual_place() -> str:
    """Between two campaigns, some parts are measured again."""
    return mode(measured_on(part.paths[0]) for part in PARTS if part.benchmark != "reproduce")


def reproduced_place() -> str:
    places = dict.fromkeys(measured_on(part.paths[0]) for part in PARTS if part.benchmark == "reproduce")
    return f"We computed our values at {'; and at '.join(places)}."


def measured_on(result: str) -> str:
    facts = read_environment(KEPT / f"{result}.jsonl")
    processor = re.sub(r"\(R\)| Processor", "", str(facts["CPU"]))
    if "SIMD" in facts:
        processor += f" ({facts['SIMD']})"
    return (
        f"commit `{facts['git']}`, on {facts['cores']} cores of an {processor}, "
        f"with torch {facts['torch']} and {facts['MPI']}"
    )


def _rows(result: str, heading: str) -> list[dict[str, str]]:
    """The table under a heading on the page of a result."""
    sections = (KEPT / f"{result}.md").read_text(encoding="utf-8").split("\n## ")
    text = next(section for section in sections if section.startswith(heading))
    header, _, *rows = (line.split(" | ") for line in re.findall(r"^\| (.*) \|$", text, re.MULTILINE))
    return [dict(zip(header, row, strict=True)) for row in rows]


def excerpt(result: str, heading: str, columns: Mapping[str, str], **only: Collection[str]) -> str:
    """Some columns of a table on the page of a result; `columns` gives them their titles."""
    rows = [row for row in _rows(result, heading) if all(row[name] in only[name] for name in only)]
    lines = [[row[name] for name in columns] for row in rows]
    return f"{markdown([[*columns.values()], *lines])}\n\n{commands(result)}"


def by_chunks(pair: Pair) -> Pair:
    """The same baseline beside hpctrain's order by chunks, for the compressed file."""
    title = f"{pair.title}, shuffled by chunks"
    return replace(pair, title=title, only={"data": ["hdf5-gzip"]}, ours="hpctrain, order=chunks")


DDP = ["ddp", "ddp_tuned", "ddp_zero"]
TRL = ["trl", "trl_returning"]
DATA_LOADERS = ["DataLoader", "DataLoader, all chunks cached", "DataLoader, in memory", "DataLoader, cached"]
OF_TOOLS = [path for part in PARTS if part.benchmark == "trainers" for path in part.paths]
SCRIPTS = ["script", "script_prepared"]
JOB = Pair(
    "whole_jobs/result",
    "{case}, whole job",
    SCRIPTS,
    Kind.TOOL,
    {"case": ["table", "jpeg"], "measured": ["job"]},
    unit="s",
)
LIGHT_STEP = Pair(
    "whole_jobs/result-light",
    "{case}, step of a tiny model",
    SCRIPTS,
    Kind.TOOL,
    {"case": ["table-light", "maps-light"], "measured": ["step"]},
)
STEP = Pair("step_time/result", "{model}", DDP, Kind.TOOL)
MAIN_STEP = Pair("main_step/result", "`make train`, {ranks}", DDP, Kind.TOOL)
MEASURING = Pair("input/result", "{data}", ["DataLoader, in memory, measuring"], Kind.TOOL, unit="s")
GIVEN_STATISTICS = Pair("input/result", "{data}", DATA_LOADERS, Kind.BOUND, unit="s")
TUNING = Pair("finetune/result", "one step", TRL, Kind.TOOL)
SHARDED = Pair("sharded_parameters/result", "sharded {model}", ["fully_shard"], Kind.TOOL, {"clock": ["wall"]})
HOST = Pair("host_overhead/result", "{mesh}", ["ddp", "fully_shard", "dtensor", "torch_1f1b"], Kind.TOOL)
ALL_REDUCE = Pair("all_reduce/result", "{size}", all_reduce.PEERS, Kind.TOOL, ours="hpctrain auto", unit="us")
SHOWN_ALL_REDUCE = replace(ALL_REDUCE, only={"size": ["4 B", "64 KiB", "1 MiB", "16 MiB"]})
RING = Pair(
    "hosts_all_reduce/result",
    "ring all-reduce, {size}, {link}",
    ["Open MPI", "Open MPI ring", "Gloo"],
    Kind.TOOL,
    ours="hpctrain auto",
)
HOSTS = Pair("hosts_step_time/result", "GPT, {link}", DDP, Kind.TOOL)
PIPELINE = Pair("pipeline/result", "pipeline, {link}", ["torch_1f1b"], Kind.TOOL, ours="hpctrain_1f1b")
START = Pair("startup/result", "torch, `mpirun`", ["mpi4py + torch"], Kind.BOUND, ours="torch job", unit="s")
RESUME = Pair("saving/result-load", "resume", ["dcp_manual"], Kind.TOOL, ours="node_shared")
TUNED_RESUME = Pair("saving/result-load", "resume", ["dcp_tuned"], Kind.TOOL, ours="node_shared")
REPLICATED = "resume, `parallel.gradient_sync=replicated`"
PAUSE = Pair(
    "saving/result-pause", "pause for a save", ["async_save", "async_save_cached"], Kind.TOOL, ours="background"
)


TABLES: Mapping[str, Callable[[], str]] = {
    "machine": machine,
    "readme_fixed_cost": readme_fixed_cost,
    "tally": lambda: tally(filled((ROOT / "docs/performance.md").read_text(encoding="utf-8"))),
    "reproduced": lambda: markdown(reproduced.table(KEPT / "reproduce")),
    "reproduced_place": reproduced_place,
    "tools": tools,
    "best_tools": partial(
        compare,
        *(
            Pair(result, title, peers, Kind.TOOL, {"measured": ["job"]}, unit="s")
            for title, peers in (("{job}", TRAINERS), ("{job}, against tuned scripts", trainers.TUNED))
            for result in OF_TOOLS
        ),
    ),
    "rates": rates,
    "fixed_cost": lambda: f"{fixed_cost('training')}\n\n{commands(FIXED_COST)}",
    "fixed_cost_evaluation": partial(fixed_cost, "evaluation"),
    "numpy_steps": partial(
        compare,
        Pair("numpy_steps/result", "{case}", ["mpi4py"], Kind.TOOL),
        Pair("numpy_steps/result", "{case}", ["built_in"], Kind.BOUND, ours="factory"),
    ),
    "steps": partial(
        compare,
        STEP,
        Pair("step_time/result", "{model}", ["mpi_flat"], Kind.TOOL),
        MAIN_STEP,
        Pair(MAIN_STEP.result, MAIN_STEP.title, ["barriers"], Kind.BOUND),
        Pair(
            "memory/result",
            "{model}, memory per rank, {ranks}",
            DDP,
            Kind.TOOL,
            {"measured": ["all, between steps"]},
            unit="MiB",
        ),
    ),
    "whole_jobs": partial(
        compare,
        JOB,
        replace(JOB, title="{case}, memory", only={**JOB.only, "measured": ["memory"]}, unit="MiB"),
        LIGHT_STEP,
    ),
    "tuning": partial(
        compare, TUNING, Pair("finetune/result-memory", "memory of both ranks", TRL, Kind.TOOL, unit="MiB")
    ),
    "unchanged": partial(
        compare,
        Pair("unchanged/result", "CNN, {script}, `hpctrain supervise`", ["torchrun"], Kind.TOOL),
        Pair("drop_ins/result", "MLP, DDP on hpctrain's backend", ["ddp_gloo"], Kind.TOOL, ours="ddp_hpctrain"),
        Pair("drop_ins/result", "MLP, FSDP2 on hpctrain's backend", ["fsdp2_gloo"], Kind.TOOL, ours="fsdp2_hpctrain"),
    ),
    "hosts": partial(
        compare, RING, HOSTS, Pair("hosts_step_time/result-without-mpi", "{model} without MPI", DDP, Kind.TOOL)
    ),
    "latency": with_latency,
    "step_collectives": step_collectives.table,
    "large": partial(
        compare,
        SHARDED,
        Pair("tensor/result", "tensor-parallel GPT, {link}", ["dtensor"], Kind.TOOL),
        Pair("tensor/result", "tensor-parallel GPT, {link}", ["threads"], Kind.BOUND),
        PIPELINE,
        Pair(PIPELINE.result, PIPELINE.title, ["ddp"], Kind.TOOL, ours=PIPELINE.ours),
    ),
    "shards": partial(
        excerpt,
        "sharded_memory/result",
        "Memory",
        {"shard": "`parallel.shard`", "formula MiB": "MiB by the formula", "measured": "MiB measured"},
        precision=["full"],
    ),
    "host": partial(compare, HOST),
    "gpu_memory": partial(
        excerpt,
        "gpu_memory/result",
        "Peak",
        {"layers": "layers", "settings": "settings", "plan GB": "estimated GB", "whole run": "GB on emulated GPUs"},
    ),
    "collectives": partial(
        compare,
        SHOWN_ALL_REDUCE,
        replace(ALL_REDUCE, title="{size} in a `shared_array`", ours="hpctrain window out", only={"size": ["16 MiB"]}),
        Pair(
            "all_reduce/result-crowded", "{size}, {ranks}", ["native"], Kind.TOOL, {"ranks": [8]}, "hpctrain auto", "us"
        ),
    ),
    "jpeg": partial(compare, Pair("input/result-jpeg", "{data}", DATA_LOADERS, Kind.TOOL, unit="s")),
    "startup": partial(
        compare,
        START,
        Pair(
            "startup/result", "torch, `run.local_ranks`", ["forked torch"], Kind.BOUND, ours="local torch job", unit="s"
        ),
        Pair("startup/result", "NumPy, `mpirun`", ["mpi4py + imports"], Kind.BOUND, ours="numpy job", unit="s"),
    ),
    "saving": partial(
        compare,
        PAUSE,
        Pair("saving/result", "encrypted save, 302 MB", ["together"], Kind.BOUND, {"place": ["disk"]}, "encrypted"),
        RESUME,
        TUNED_RESUME,
        replace(RESUME, title=REPLICATED, ours="replicas"),
        replace(TUNED_RESUME, title=REPLICATED, ours="replicas"),
    ),
    "goodput": partial(
        compare,
        Pair(
            "goodput/result",
            "{measured}",
            ["torchrun"],
            Kind.TOOL,
            {"measured": ["cost of a kill", "restarts"]},
            unit="s",
        ),
    ),
    "input": partial(
        compare,
        MEASURING,
        by_chunks(MEASURING),
        GIVEN_STATISTICS,
        by_chunks(GIVEN_STATISTICS),
    ),
    "order": partial(
        excerpt,
        "order/result",
        "Means",
        {name: name for name in ("data", "order", "test accuracy in %")},
        data=["fashion-mnist", "1000-classes"],
    ),
    "fields": partial(
        compare,
        Pair("fields/result", "one step", ["loop"], Kind.TOOL),
        Pair(
            "fields/result-memory",
            "memory for 10,000 time steps",
            ["short"],
            Kind.BOUND,
            ours="ten times",
            unit="MiB",
        ),
    ),
    "predict": partial(
        compare,
        Pair("predict/result", "{rows:,} rows of Parquet", ["bare"], Kind.TOOL, unit="s"),
        Pair("predict/result-generate", "one generated token", ["transformers_64"], Kind.TOOL),
    ),
    "privacy": partial(compare, Pair("privacy/result", "{model}", ["opacus", "opacus_ghost"], Kind.TOOL)),
}


def filled(page: str) -> str:
    return BLOCK.sub(lambda block: f"{block[1]}\n{TABLES[block[2]]()}\n\n{block[3]}", page)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(filled(path.read_text(encoding="utf-8")), encoding="utf-8")
