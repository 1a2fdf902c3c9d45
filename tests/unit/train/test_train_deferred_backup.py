"""Who asks the store of backups for the settings of a lost run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.threads_world import run

from hpctrain.comm.communicator import Communicator
from hpctrain.errors import SettingsError
from hpctrain.job.record import record_content
from hpctrain.job.settings import Job
from hpctrain.layout.rank_group import RankGroup
from hpctrain.run.start.load import load_continued
from hpctrain.services.backup.find import FoundBackup
from hpctrain.services.backup.index import BackupIndex
from hpctrain.services.backup.store import BackupStore
from hpctrain.train.deferred_backup import DeferredBackup


def restore(folder: Path, num_ranks: int, recorded: str, *given: str) -> tuple[list[Job], int]:
    """The jobs of three of these ranks, and how often they have asked."""
    job, questions = load_continued(None, [recorded]).job, []
    index = BackupIndex(job=json.dumps(record_content(job, job)))
    settings = [f"run.dir={folder}/lost", "run.resume=auto", f"checkpoint.backup={folder}/store", *given]

    def on_rank(comm: Communicator) -> Job:
        backup = DeferredBackup(lambda asks: load_continued(None, settings, asks_backup=asks))
        return backup.after_joining(backup.before_joining(num_ranks), RankGroup(comm.rank, 3, comm.gather_objects)).job

    with pytest.MonkeyPatch.context() as patch:
        found = FoundBackup(BackupStore(""), "", index)
        patch.setattr("hpctrain.services.backup.find.find_backup", lambda *_: questions.append(1) or found)
        return run(3, on_rank), len(questions)


@pytest.mark.parametrize(("num_ranks", "expected"), [(64, 3), (65, 1)])
def test_one_rank_of_a_large_job_asks_for_all(tmp_path: Path, num_ranks: int, expected: int) -> None:
    jobs, num_questions = restore(tmp_path, num_ranks, "optimizer.lr=0.25")
    assert ([job.optimizer.lr for job in jobs], num_questions) == ([0.25] * 3, expected)


def test_a_setting_that_comes_too_late_must_be_given_again(tmp_path: Path) -> None:
    setting = "training.reproducible=true"
    with pytest.raises(SettingsError, match=f"has {setting}, .* give these settings again"):
        restore(tmp_path, 65, setting)
    assert restore(tmp_path, 65, setting, setting)[0][2].training.reproducible
