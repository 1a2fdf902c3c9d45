"""Fills the tables of docs/performance.md from the results in benchmarks/: `python -m scripts.make_performance`."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from benchmarks.goodput.lost_time import PARTS
from benchmarks.harness.page import SCALES, digits, markdown
from benchmarks.harness.result_files import KEPT
from benchmarks.harness.samples import read_samples
from benchmarks.harness.summary import Spread, summarise

PAGE = KEPT.parent / "docs" / "performance.md"
BLOCK = re.compile(r"(<!-- table: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
# How the page calls the cases and peers of the results.
NAMES = {
    "cnn": "CNN",
    "gpt": "GPT",
    "mlp": "MLP",
    "mlp_adam": "MLP with Adam",
    "memory": "one node",
    "1gbit": "1 Gbit/s",
    "100mbit": "100 Mbit/s",
    "parquet": "Parquet",
    "csv": "CSV",
    "bare": "bare loop",
    "ddp": "DDP",
    "ddp_gloo": "Gloo",
    "fsdp2_gloo": "Gloo",
    "horovod_original": "Horovod",
    "trainer": "Trainer",
    "trl": "TRL",
    "torch_1f1b": "torch's 1F1B",
    "dtensor": "DTensor",
    "shards_bf16": "shards, `bf16_mixed`",
    "fully_shard": "FSDP2",
    "mpi_param": "mpi4py",
    "opacus": "Opacus",
    "opacus_ghost": "Opacus (ghost)",
    "async_save_cached": "async_save (cached)",
}


@dataclass(frozen=True)
class Pair:
    """A contender of hpctrain beside the best of some peers, in the cases of a result that `only` selects."""

    result: str
    title: str
    ours: str
    peers: Collection[str]
    only: Mapping[str, Collection[str | int]] = field(default_factory=dict)
    unit: str = "ms"

    def lines(self, is_option: bool) -> Iterator[list[str]]:
        samples = read_samples(KEPT / f"{self.result}.jsonl")
        chosen = (sample for sample in samples if all(sample.case[key] in self.only[key] for key in self.only))
        rows = summarise(chosen, {"peer": {self.ours: self.peers}}, ())
        compared = [row for row in rows if row.ratios]
        if not compared:
            yield [re.sub(r",? ?{\w+}", "", self.title), "not measured", "", "", ""]
        for row in compared:
            peers = (other for other in rows if other.case == row.case and other.contender in self.peers)
            peer, ratio = min(peers, key=lambda other: other.value.median), row.ratios["peer"]
            name = NAMES.get(peer.contender, peer.contender)
            case = {key: NAMES.get(value, value) for key, value in row.case.items()}
            if "ranks" in case:
                case["ranks"] = "1 rank" if case["ranks"] == 1 else f"{case['ranks']} ranks"
            theirs = self._cell(peer.value) if is_option else f"{name}: {self._cell(peer.value)}"
            loser = "**hpctrain**" if ratio.low > 1 else name if ratio.high < 1 else "neither"
            yield [self.title.format(**case), self._cell(row.value), theirs, f"{ratio.median:.2f}", loser]

    def _cell(self, value: Spread) -> str:
        median, low, high = (digits(SCALES[self.unit] * number) for number in (value.median, value.low, value.high))
        quartiles = "" if low == high else f" ({low}\N{EN DASH}{high})"
        return f"{median} {self.unit.replace('us', 'µs')}{quartiles}"


def compare(*pairs: Pair, is_option: bool = False) -> str:
    """With `is_option`, both sides are hpctrain, so nobody loses."""
    header = ["option", "with", "without", "ratio"] if is_option else ["case", "hpctrain", "peer", "ratio", "loser"]
    lines = (line[: len(header)] for pair in pairs for line in pair.lines(is_option))
    return f"{markdown([header, *lines])}\n\n{sources(pair.result for pair in pairs)}"


def sources(results: Iterable[str]) -> str:
    """The command, hardware and commit of each result."""
    lines = []
    for result in results:
        facts = dict(re.findall(r"^- (\w+): (.*)$", _sections(result)["Measured on"], re.MULTILINE))
        commands = ", ".join(re.findall(r"`.*?`", facts["command"].replace(" --keep", "")))
        processor = re.sub(r"\(R\)| Processor", "", facts["CPU"])
        commit = facts["git"].replace(" and changes", "+")
        lines.append(f"{commands} ({processor}, {facts['cores']} cores, {commit})")
    return f"<small>{'<br>'.join(dict.fromkeys(lines))}</small>"


def _sections(result: str) -> dict[str, str]:
    """The page of a result by its headings; "" has the text before the first."""
    parts = ["", *re.split(r"^## (.*)$", (KEPT / f"{result}.md").read_text(encoding="utf-8"), flags=re.MULTILINE)]
    return dict(zip(parts[::2], map(str.strip, parts[1::2]), strict=True))


def _rows(result: str, heading: str) -> list[dict[str, str]]:
    text = next(text for title, text in _sections(result).items() if title.startswith(heading))
    header, _, *rows = (line.split(" | ") for line in re.findall(r"^\| (.*) \|$", text, re.MULTILINE))
    return [dict(zip(header, row, strict=True)) for row in rows]


def excerpt(result: str, heading: str, *columns: str, **only: str) -> str:
    """Some columns of a table on the page of a result."""
    rows = [row for row in _rows(result, heading) if only.items() <= row.items()]
    return f"{markdown([columns, *([row[name] for name in columns] for row in rows)])}\n\n{sources([result])}"


def strategies() -> str:
    result, links = "strategies/result", ("one node", "1gbit", "100mbit", "slow rank")
    ratios = [{row["strategy"]: _speed_up(row) for row in _rows(result, f"gpt, {link}:")} for link in links]
    lines = [[name, *(column.get(name, "") for column in ratios)] for name in ratios[0] if name != "DDP"]
    losers = ["**loser**", *([*column][-1] for column in ratios)]  # the result lists the fastest first
    header = ["strategy", *(NAMES.get(link, link) for link in links)]
    return f"{markdown([header, *lines, losers])}\n\n{sources([result])}"


def _speed_up(row: Mapping[str, str]) -> str:
    seeds = re.search(r"\d+ of \d+", row["s to the loss"])
    return row["times as fast as DDP"].replace(" to ", "\N{EN DASH}") + (f", reached by {seeds[0]}" if seeds else "")


def goodput() -> str:
    loser = min(_rows("goodput/result", "Goodput"), key=lambda row: float(row["goodput"].rstrip("%")))
    table = excerpt("goodput/result", "Goodput", "contender", "seconds", "kills", "goodput")
    return f"The loser is {loser['contender']}.\n\n{table}"


def choice() -> str:
    verdict = _sections("choice/result")[""].rpartition("\n\n")[2]
    return "".join(f"- {line}\n" for line in verdict.splitlines()) + f"\n{sources(['choice/result'])}"


def forecast() -> str:
    errors = {link: re.search(r"median error.*", text) for link, text in _sections("forecast/result").items()}
    lines = (f"- {NAMES.get(link, link)}: {found[0]}.\n" for link, found in errors.items() if found)
    return f"{''.join(lines)}\n{sources(['forecast/result'])}"


TWO = {"ranks": [2]}
GPT = {"model": ["gpt"]}
STAGES = GPT | {"ranks": [4]}
MPIS = [*(f"{mpi} {way}" for mpi in ("Open MPI", "MPICH", "Intel MPI") for way in ("in place", "out")), "Gloo"]
MEMORY = {"ranks": [1, 4], "measured": ["all, between steps"]}
LONG = {"size": ["16 MiB"]}
SIZES = {"size": ["4 B", "1 MiB", "16 MiB"]}
DISK = TWO | {"place": ["disk"]}
TABLES: Mapping[str, Callable[[], str]] = {
    "steps": partial(
        compare,
        Pair("step_time/result", "{model}", "hpctrain", ["ddp"], TWO),
        Pair("step_time/result", "{model}", "hpctrain", ["mpi_param"], TWO | GPT),
        Pair("step_time/result-levers", "{model}, `bf16_mixed`", "bf16_mixed", ["ddp"], TWO),
        Pair("memory/result", "{model}, memory per rank, {ranks}", "hpctrain", ["ddp"], MEMORY, "MiB"),
        Pair("finetune/result", "distilgpt2", "hpctrain", ["trainer"]),
        Pair("finetune/result", "distilgpt2", "hpctrain", ["trl"]),
        Pair("finetune/result-memory", "distilgpt2, total memory", "hpctrain", ["trainer"], unit="MiB"),
        Pair("finetune/result-memory", "distilgpt2, total memory", "hpctrain", ["trl"], unit="MiB"),
    ),
    "drop_ins": partial(
        compare,
        Pair("drop_ins/result-ddp", "DDP", "ddp_hpctrain", ["ddp_gloo"], TWO),
        Pair("drop_ins/result", "FSDP2", "fsdp2_hpctrain", ["fsdp2_gloo"], TWO),
        Pair("drop_ins/result-horovod", "Horovod", "horovod", ["horovod_original"], TWO),
    ),
    "options": partial(
        compare,
        Pair("step_time/result-levers", "`bf16_mixed`, {model}", "bf16_mixed", ["hpctrain"], TWO | GPT),
        Pair("run_overhead/result", "`Run`", "run", ["plain"], {"model": ["50 ms"]}),
        Pair("reproducible/result", "`training.reproducible`, {model}", "reproducible", ["replicated"], TWO),
        Pair("reproducible/result", "comparing replicas every step, {model}", "verified", ["replicated"], TWO),
        Pair("balance/result", "`parallel.balance`, one of {ranks} at speed {slow}", "measured", ["equal"]),
        is_option=True,
    ),
    "hosts": partial(compare, Pair("hosts_step_time/result", "{link}, {ranks}", "hpctrain", ["ddp"])),
    "large": partial(
        compare,
        Pair("sharded_parameters/result", "sharded {model}", "hpctrain", ["fully_shard"], TWO | {"clock": ["wall"]}),
        Pair("tensor/result", "tensor, {link}", "hpctrain", ["dtensor"], TWO | GPT),
        Pair("tensor/result", "tensor, {link}", "hpctrain", ["threads"], TWO | GPT | {"link": ["memory", "1gbit"]}),
        Pair("pipeline/result", "`1f1b`, {link}", "hpctrain_1f1b", ["torch_1f1b"], STAGES),
        Pair("pipeline/result", "`1f1b`, {link}", "hpctrain_1f1b", ["ddp"], STAGES),
        Pair("pipeline/result-cores", "`zero_bubble`, {link}, reserved", "hpctrain_zero_bubble", ["ddp"], STAGES),
    ),
    "shards": partial(
        excerpt, "sharded_memory/result", "Memory", "shard", "formula MiB", "measured", ranks="4", precision="full"
    ),
    "host": partial(
        compare, Pair("host_overhead/result", "{mesh}", "hpctrain", ["ddp", "fully_shard", "dtensor", "torch_1f1b"])
    ),
    "gpu_memory": partial(excerpt, "gpu_memory/result", "Peak", "layers", "settings", "plan GB", "whole run"),
    "strategies": strategies,
    "compression": partial(
        excerpt, "sending_less/result-compression-stdlib_gpt", "Medians", "contender", "MiB sent", "test loss"
    ),
    "collectives": partial(
        compare,
        Pair("all_reduce/result", "{size}", "hpctrain auto", MPIS, TWO | SIZES, "us"),
        Pair("all_reduce/result", "{size}, `shared_array`", "hpctrain window out", MPIS, TWO | LONG, "us"),
        Pair(
            "hosts_all_reduce/result",
            "{size}, {link}, {ranks}",
            "hpctrain auto",
            ["Open MPI", "Open MPI ring", "Gloo"],
            LONG | {"link": ["1gbit"]},
        ),
    ),
    "startup": partial(
        compare,
        Pair("startup/result-local", "`mpirun`, {ranks}", "torch job", ["mpi4py + torch"], unit="s"),
        Pair("startup/result-local", "`run.local_ranks`, {ranks}", "local torch job", ["mpi4py + torch"], unit="s"),
        Pair("startup/result-local", "`mpirun`, NumPy, {ranks}", "numpy job", ["mpi4py + imports"], unit="s"),
    ),
    "saving": partial(
        compare,
        Pair("saving/result", "all ranks write", "together", ["alone"], DISK),
        Pair("saving/result", "encryption", "encrypted", ["together"], DISK),
        is_option=True,
    ),
    "pause": partial(compare, Pair("saving/result-pause", "pause", "background", ["async_save", "async_save_cached"])),
    "manifest": partial(excerpt, "manifest/result", "Rank 0", "ranks", "manifest MB", "publish and prune s"),
    "goodput": goodput,
    "unchanged": partial(compare, Pair("unchanged/result", "{script}", "hpctrain", ["torchrun"])),
    "lightning": partial(excerpt, "goodput/result-lightning", "Lost seconds", "contender", *PARTS, "in all"),
    "predict": partial(
        compare,
        Pair("predict/result", "{format}, {rows:,} rows", "hpctrain", ["bare"], unit="s"),
        Pair("predict/result-memory", "{format}, {rows:,} rows, memory", "hpctrain", ["bare"], unit="MiB"),
    ),
    "sweep": partial(excerpt, "sweep/result", "Medians", "runs", "training", "sweep"),
    "privacy": partial(compare, Pair("privacy/result", "{model}, {ranks}", "hpctrain", ["opacus", "opacus_ghost"])),
    "budget": partial(excerpt, "privacy/result-accuracy", "Accuracy", "epsilon", "median test accuracy", "range"),
    "choice": choice,
    "forecast": forecast,
}


def filled(page: str) -> str:
    return BLOCK.sub(lambda block: f"{block[1]}\n{TABLES[block[2]]()}\n\n{block[3]}", page)


if __name__ == "__main__":
    PAGE.write_text(filled(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
