"""Job files and job.json. A job is validated and never built, so no factory, key command or URL in it is used."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from random import Random
from typing import get_args

from hpctrain.job.describe import settings, written
from hpctrain.job.inherit import inherit
from hpctrain.job.load import job_of, load_job
from hpctrain.job.record import read_record, record_content
from hpctrain.job.settings import Job
from hpctrain.job.source import JobSource
from hpctrain.run_dir.moved_paths import with_present_paths
from support.fuzz.mutate import VALUES, change_tree, similar
from support.fuzz.target import TESTS, Target, put
from support.releases import stored_runs

_SETTINGS = [*settings()]
CONTINUED = 7


def _change_setting(tables: dict, random: Random) -> dict:
    if random.random() < 0.2:
        return change_tree(tables, random)
    section, key, field = random.choice(_SETTINGS)
    choices = [choice for choice in get_args(field.annotation) if isinstance(choice, str)]
    choices += [choice for entry in field.metadata for choice in getattr(entry, "choices", ())]
    value = random.choice(choices) if choices else similar(field.get_default(), random)
    if isinstance(field.get_default(), list | dict):
        value = random.choice(([value], [value, value], {random.choice(("r", "targets", "patience")): value}))
    tables.setdefault(section, {})[key] = value if random.random() < 0.8 else random.choice(VALUES)
    return tables


def _toml(tables: dict) -> bytes:
    return "".join(f"{written(section)} = {written(table)}\n" for section, table in tables.items()).encode()


def job_files(folder: Path):
    for path in sorted((TESTS.parent / "jobs").glob("*.toml")):
        yield 0, _toml(tomllib.loads(path.read_text()))
    yield 0, b'# A table\n[data]\nsource = "csv"\npath = "."\nencoding = "latin-1"\n[training]\nepochs = 2\n'


def read_job(options: int, content: bytes, folder: Path) -> None:
    put(folder / "fields.nc", b"")  # the user's own file, of field_forecast.toml
    job = load_job(put(folder / "job.toml", content))
    recorded = json.loads(json.dumps(record_content(job, job), default=str))
    for section, table in tomllib.loads(content.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")).items():
        for key, value in table.items():
            if isinstance(value, int | float) and key != "private":  # which encryption implies
                assert recorded[section][key] == value or recorded[section][key] == float(value), key


def records(folder: Path):
    content = record_content(Job(), Job())
    content["origin"]["working_directory"] = "."
    yield CONTINUED, json.dumps(content).encode()
    yield 0, (stored_runs("3835b1a") / "project/run-compressed/job.json").read_bytes()


def read_job_record(options: int, content: bytes, folder: Path) -> None:
    record = with_present_paths(read_record(put(folder / "job.json", content)))
    if options & CONTINUED == CONTINUED:
        job_of(inherit(JobSource(put(folder / "job.toml", b""), []), record, num_ranks=2))
    else:
        assert record.job().model.kind == record.settings.get("model.kind", Job().model.kind)


TARGETS = (
    Target(read_job, job_files, 3, lambda text, random: _toml(_change_setting(tomllib.loads(text.decode()), random))),
    Target(
        read_job_record, records, 1, lambda text, random: json.dumps(_change_setting(json.loads(text), random)).encode()
    ),
)
