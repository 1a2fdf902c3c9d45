"""A free option from a command line gets the type of its argument."""

import inspect
import json
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Literal, Optional

import pytest

from hpctrain.base.whole_file import json_bytes
from hpctrain.errors import SettingsError
from hpctrain.job.inherit import inherit
from hpctrain.job.load import job_of, load_job
from hpctrain.job.option_words import typed_options
from hpctrain.job.record import read_record, record_content
from hpctrain.job.source import JobSource
from hpctrain.train.task_arguments import inherited_signature

NONE = inspect.Parameter.empty


def received(job, annotation=bool, default=NONE):
    parameter = inspect.Parameter("x", inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
    return typed_options(job.task.options, job.task.words(), inspect.Signature([parameter]))["x"]


def job_with(*options):
    return load_job(None, ["task.factory=own:Line", *(f"task.options.{option}" for option in options)])


@pytest.mark.parametrize(
    ("word", "annotation", "default", "expected"),
    [
        ("False", bool, NONE, False),
        ("False", NONE, True, False),
        ("False", NONE, NONE, False),
        ("FALSE", "bool", NONE, False),
        ("no", NONE, True, False),
        ("False", str | bool, "auto", False),
        ("longest", NONE, True, "longest"),
        ('"False"', bool, NONE, "False"),
        ("False", str, NONE, "False"),
        ("None", NONE, "batch", "None"),
        ("None", Literal["None", "batch"], NONE, "None"),
        ("None", Literal["batch"] | None, NONE, None),
        ("None", Optional[str], "batch", None),  # noqa: UP045
        ("none", "str | None", "batch", "none"),
        ("None", NONE, 0.1, None),
        ("null", "float | None", NONE, None),
        ("None", "torch.nn.Module | None", None, None),
        ("1e-3", str, NONE, "1e-3"),
        ("true", "str | None", None, "true"),
        ("2024", Path, NONE, "2024"),
        ("1.10", NONE, "1.0", "1.10"),
        ("1e-3", NONE, "auto", 1e-3),
        ("64", int | str, "auto", 64),
        ("007", str, NONE, "007"),
        ("007", NONE, NONE, "007"),
        ("007", int, NONE, 7),
        ("Inf", NONE, 1.0, inf),
        ("auto", NONE, 64, "auto"),
        ("2020-01-31", NONE, NONE, "2020-01-31"),
        ("[True,None]", NONE, NONE, [True, None]),
        ("3,3", tuple[int, int], NONE, (3, 3)),
        ("[u,v]", "list[str] | None", None, ["u", "v"]),
        ("[1,2]", list[int], NONE, [1, 2]),
    ],
)
def test_what_the_argument_gets(word, annotation, default, expected):
    value = received(job_with(f"x={word}"), annotation, default)
    assert (value, type(value)) == (expected, type(expected))


@pytest.mark.parametrize(("annotation", "advice"), [(bool, "true or false"), (list[str], r"a list such as \[flase\]")])
def test_a_text_that_would_pass_for_another_value_is_refused(annotation, advice):
    with pytest.raises(SettingsError, match=rf'task\.options\.x is the text "flase", but its argument takes {advice}'):
        received(job_with("x=flase"), annotation)


def test_options_that_a_subclass_passes_on_have_the_types_of_its_base():
    class Base:
        def __init__(self, augment: bool = True, version: str = "1", width: str = ""): ...

    class Wide(Base):
        def __init__(self, width: int, *arguments, **options): ...

    task = job_with("augment=no", "version=1.10", "width=007").task
    assert task.options_for(inherited_signature(Wide)) == {"augment": False, "version": "1.10", "width": 7}


def test_tables_configs_and_job_files(tmp_path):
    job = job_with("x.bias=False", "x.norm=None")
    assert received(job, dict, {"norm": "batch"}) == {"bias": False, "norm": "None"}
    assert received(job_with("x.bias=False", 'x={bias = "False"}'), dict) == {"bias": "False"}
    model = load_job(None, ["model.factory=own:make", "model.options.tied=False", "model.options.act=None"]).model
    config = SimpleNamespace(tied=True, act="gelu")
    assert typed_options(model.options, model.words(), config) == {"tied": False, "act": "None"}
    (tmp_path / "job.toml").write_text('[task]\nfactory = "own:Line"\noptions = {x = "False"}\n')
    assert received(load_job(tmp_path / "job.toml")) == "False"


def recorded(job, *, has_words=True):
    content = json.loads(json_bytes(record_content(job, job)))
    if not has_words:
        del content["origin"]["words"]
    return read_record(Path("job.json"), json.dumps(content))


def resumed(record, *settings):
    return job_of(inherit(JobSource(None, settings), record))


@pytest.mark.parametrize(("has_words", "expected"), [(True, False), (False, "False")])
def test_a_run_keeps_what_its_argument_got(has_words, expected):
    record = recorded(job_with("x=False"), has_words=has_words)
    for job in (record.job(), resumed(record), resumed(record, "task.options.x=False")):
        assert received(job) == expected
    assert received(resumed(record, "task.options.x=True")) is True


def test_a_record_keeps_an_infinite_option():
    job = load_job(None, ["task.factory=own:Line", "task.options={x = -inf}"])
    assert received(resumed(recorded(job)), float) == -inf
