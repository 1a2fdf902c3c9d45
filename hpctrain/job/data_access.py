"""With `run.private=auto`, the outputs of a job are no more open than its data files.

These functions look at every data file, so one process calls them, and sends the result to the others.
"""

from __future__ import annotations

import os.path
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hpctrain.base.url import is_url
from hpctrain.errors import DataError
from hpctrain.job.record import JobRecord
from hpctrain.job.settings import Job
from hpctrain.security.access import Access
from hpctrain.security.readers import common_readers, own_readers, readers_of


def data_files(job: Job) -> list[str]:
    """The files, folders and patterns that a job names as its data or weights. A user's task gets them as options."""
    named = [job.data.path, job.data.test_path, *job.data.mix, job.training.initial_weights]
    for value in job.task.options.values():
        for text in value if isinstance(value, list) else [value]:
            # An option such as "/" or "." is no data set, although a folder has that name.
            if isinstance(text, str) and "\0" not in text and not Path.cwd().is_relative_to(os.path.abspath(text)):
                named += filter(os.path.exists, [os.path.expanduser(text)])
    return [name for name in named if name and not is_url(name)]


def new_access(*jobs: Job) -> Access:
    """Who may read a new output that shows all of these jobs, such as a run, a preview or a sweep."""
    if explicit := next(filter(None, (job.run.access for job in jobs)), None):
        return explicit
    names = {name: None for job in jobs if job.run.private == "auto" for name in data_files(job)}
    return Access(readers=readers_of(names))


def kept_access(job: Job, outputs: Iterable[Path]) -> Access:
    """Who may read what is added to existing `outputs` of this job, or copied from them: those who can read these.

    So an existing run stays as open as it is, and a private run stays private after its data were deleted.
    """
    if job.run.access or job.run.private != "auto" or not (job.task.factory or data_files(job)):
        return job.run.access
    return Access(readers=common_readers(map(own_readers, outputs)))


def result_access(job: Job, run_files: Iterable[Path], data: str = "") -> Access:
    """Who may read what a trained run computes from `data`, or by default from its own data."""
    kept = kept_access(job, run_files)
    if kept or job.run.private != "auto":
        return kept
    names = [data] if data else data_files(job)
    return Access(readers=common_readers([kept.readers, readers_of(name for name in names if not is_url(name))]))


def copy_access(record: JobRecord, *, looks_at_data: bool = False) -> Access:
    """Who may read a copy of what is in a run directory, such as an export or a comparison."""
    if not record.access:
        with suppress(DataError):  # the reader of a damaged record reports it
            job, run_files = record.job(), [record.path.parent, record.path]
            return result_access(job, run_files) if looks_at_data else kept_access(job, run_files)
    return record.access
