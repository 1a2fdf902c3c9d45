"""Every count has a limit, is refused by name past it, and stands on the page of limits."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from math import inf
from pathlib import Path
from typing import Any, get_args, get_origin

import numpy as np
import pytest
from annotated_types import Le, Lt
from pydantic.fields import FieldInfo

from hpctrain import distribute
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.errors import InputError, SettingsError
from hpctrain.job import limits
from hpctrain.job.describe import setting_facts, settings
from hpctrain.job.load import load_job, load_parallel
from hpctrain.layout.mesh import Mesh
from hpctrain.nn.linear import Linear
from hpctrain.optim.sgd import Sgd
from hpctrain.parallel.plan import schedule_of

ROOT = Path(__file__).parents[3]
FIELDS = {f"{section}.{key}": field for section, key, field in settings()}
LIMITS = {name: facts.limit for name, facts in setting_facts().items() if facts.limit is not None}
LENGTHS = {name: facts.max_entries for name in FIELDS if (facts := setting_facts()[name]).max_entries is not None}


def has_open_number(kind: Any, constraints: Sequence[Any] = ()) -> bool:
    """Whether a type contains a number without an upper bound."""
    if kind in (int, float):
        flat = (each for entry in constraints for each in (entry.metadata if isinstance(entry, FieldInfo) else [entry]))
        return not any(isinstance(constraint, Le | Lt) for constraint in flat)
    if hasattr(kind, "__metadata__"):
        return has_open_number(kind.__origin__, kind.__metadata__)
    return any(map(has_open_number, get_args(kind)))


def has_entries(kind: Any) -> bool:
    return get_origin(kind) in (list, dict) or any(map(has_entries, get_args(kind)))


def test_every_number_and_every_list_of_a_job_has_a_limit() -> None:
    assert {name for name, field in FIELDS.items() if has_open_number(field.annotation, field.metadata)} == {*LIMITS}
    assert {name for name, field in FIELDS.items() if has_entries(field.annotation)} == {*LENGTHS}


def typed_options() -> Iterator[str]:
    """The options of all commands that are converted to something other than a path."""
    for file in (ROOT / "hpctrain").rglob("*.py"):
        for call in ast.walk(ast.parse(text)) if "add_argument" in (text := file.read_text()) else ():
            if isinstance(call, ast.Call) and getattr(call.func, "attr", "") == "add_argument":
                kinds = {ast.unparse(keyword.value) for keyword in call.keywords if keyword.arg == "type"}
                if kinds - {"Path", "str"}:
                    yield ast.literal_eval(call.args[-1])


def test_every_numeric_option_has_a_limit() -> None:
    assert {*typed_options(), "-n", "--sizes"} == {*limits.FLAGS}


def page_section(heading: str) -> str:
    return (ROOT / "docs/reference/limits.md").read_text().partition(f"\n## {heading}")[2].partition("\n## ")[0]


def table(heading: str) -> list[tuple[str, str]]:
    return re.findall(r"^\| (\d\S*|no limit) \| (.*) \|$", page_section(heading), re.MULTILINE)


@pytest.mark.parametrize(
    ("heading", "in_code"), [("Settings", LIMITS), ("Lengths", LENGTHS), ("Options", limits.FLAGS)]
)
def test_the_page_has_the_limits_of_the_code(heading: str, in_code: dict[str, float]) -> None:
    on_page = [(name, limit) for limit, names in table(heading) for name in re.findall(r"`(.*?)`", names)]
    unlisted = in_code.keys() - dict(on_page).keys()
    for limit in re.findall(r"Any other number may be at most (\d[\de+]*)", page_section(heading)):
        on_page += [(name, limit) for name in unlisted]
    expected = [(name, "no limit" if limit == inf else limits.written(limit)) for name, limit in in_code.items()]
    assert sorted(on_page) == sorted(expected)


def test_the_page_has_the_limits_of_products() -> None:
    products = limits.RANKS, limits.PASSES, limits.VARIANTS, limits.RUNS, limits.RANKS_OF_A_NODE
    assert [limit for limit, _ in table("Products")] == [*map(limits.written, products)]


def setting(name: str, number: object) -> str:
    kind = FIELDS[name].annotation
    if get_origin(kind) is dict:
        return f"{name}={{a = {number}}}"
    return f"{name}=[{number}]" if has_entries(kind) else f"{name}={number}"


@pytest.mark.parametrize("name", LIMITS)
def test_a_number_past_its_limit_is_refused_by_name(name: str) -> None:
    limit = LIMITS[name]
    assert not limits.past_limit(name, limit, setting_facts()[name])
    past = [] if limit == inf else [limit + 1 if isinstance(limit, int) else 2 * limit]
    for number in (*past, 10**400, "9" * 5000, "inf", "nan"):
        with pytest.raises(SettingsError, match=rf"{name} (is|has an entry of) .*, but must be"):
            load_job(None, [setting(name, number)])


def test_a_long_list_is_refused_without_printing_it(tmp_path: Path) -> None:
    widths = "8,\n" * (limits.LAYERS + 1)
    (tmp_path / "job.toml").write_text(f"[model]\nhidden = [\n{widths}]\n")
    for arguments in ((tmp_path / "job.toml",), (None, [f"model.hidden=[{widths}]"])):
        with pytest.raises(SettingsError, match=r"model\.hidden has 10,001 entries, but may have at most") as refused:
            load_job(*arguments)
        assert len(str(refused.value)) < 500


def test_a_number_of_thousands_of_digits_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text(f"[training]\nepochs = {'9' * 5000}\n")
    with pytest.raises(SettingsError, match="a number has thousands of digits"):
        load_job(tmp_path / "job.toml")


def test_real_sizes_are_accepted() -> None:
    """The largest Llama 3 on 16,384 ranks, with all of its steps."""
    model = ["model.kind=transformer", "model.layers=126", "model.width=16384", "model.heads=128", "model.kv_heads=8"]
    data = ["data.source=stdlib", "data.context=131072", "training.batch_size=2048", "training.max_steps=1200000"]
    mesh = ["parallel.tensor=8", "parallel.pipeline=16", "parallel.data=128", "parallel.micro_batches=32"]
    job = load_job(None, [*model, *data, *mesh, "parallel.schedule=interleaved_1f1b", "parallel.chunks=8"])
    limits.check_pipeline(job.parallel.pipeline, job.parallel.chunks, job.parallel.micro_batches)
    assert Mesh.fit(16384, job.parallel.degrees).size == 16384
    assert (job.model.layers, job.data.context, job.training.max_steps) == (126, 131072, 1200000)


def test_counts_of_a_pipeline_are_limited_together() -> None:
    parallel = load_parallel({"pipeline": 0, "schedule": "interleaved_1f1b", "chunks": 100})
    with pytest.raises(SettingsError, match=r"100 parallel\.chunks x 1,000 micro-batches are 10,000,000 forward"):
        schedule_of(parallel, 100, 1000)
    with pytest.raises(SettingsError, match=r"parallel\.pipeline gives 16,384 stages"):
        schedule_of(parallel, 16384, 1)


@pytest.mark.parametrize(
    "arguments",
    [{"accumulate_batches": 10**7}, {"micro_batches": 10**12}, {"clip_norm": inf}, {"bucket_bytes": "4M"}],
    ids=str,
)
def test_distribute_refuses_by_name(arguments: dict[str, Any]) -> None:
    model = Linear(np, 2, 2)
    with pytest.raises(SettingsError, match=next(iter(arguments))):
        distribute(model, Sgd(model.named_parameters(), 0.1, 0.0), group=Group(Solo()), **arguments)


@pytest.mark.parametrize(
    ("command", "arguments", "words"),
    [
        ("plan", "--ranks 10000000", "--ranks is 10,000,000, but must be at most 1,048,576"),
        ("plan", f"--nodes {10**30}", "--nodes is 1e+30"),
        ("plan", f"--ranks {'9' * 5000}", "--ranks"),
        ("plan", f"--link {'9' * 400}us,1GB/s", "link"),
        ("submit", "--nodes 100000 --ranks-per-node 1000", "100,000,000 ranks (--nodes 100000 x --ranks-per-node"),
        ("submit", "--warn-seconds 65536", "--warn-seconds is 65,536"),
        ("submit", "--gpus-per-node 10000000", "--gpus-per-node is"),
        ("local", "-n 10000000 script.py", "-n is 10,000,000"),
    ],
    ids=lambda text: text[:20],
)
def test_commands_refuse_by_name(command: str, arguments: str, words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert import_module(f"hpctrain.{command}").main(arguments.split()) == 2
    assert words in capsys.readouterr().err


@pytest.mark.parametrize(
    ("module", "arguments", "words"),
    [
        ("study.runs", "--ranks 1,10000000", "--ranks is 10,000,000"),
        ("study.runs", "--ranks 1,2 --repeats 10000000", "40,000,000 runs (--ranks x --mode x --compare x --repeats)"),
        ("study.runs", "--ranks 1" + " --compare run.seed=1,2,3,4,5,6,7,8,9,10" * 9, "1,000,000,000 variants"),
        ("study.runs", "forecast DIR --largest 10000000", "--largest is 10,000,000"),
        ("study.runs", "--ranks 1,100000", "100,000 ranks on this machine (--ranks without"),
        ("study.runs", "grade DIR --fit 1,10000000", "--fit is 10,000,000"),
        ("bench", "collectives --max-seconds nan", "--max-seconds"),
        ("bench", f"collectives --sizes {'9' * 400}", "--sizes"),
    ],
    ids=lambda text: text[:30],
)
def test_options_are_refused_by_name(module: str, arguments: str, words: str) -> None:
    parse: Callable[[list[str]], object] = import_module(f"hpctrain.{module}.arguments").parse
    with pytest.raises(InputError, match=re.escape(words)):
        parse(arguments.split())
