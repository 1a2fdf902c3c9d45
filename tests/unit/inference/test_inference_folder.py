"""The folder of predictions, the kept fields of records, and the settings of the commands."""

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from hpctrain.errors import InputError
from hpctrain.inference.folder import PredictionFolder
from hpctrain.inference.settings import given_job
from hpctrain.pretrained.record_files import RecordCursor, RecordFiles
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.security.access import Access

RECORD = {"step": 4, "weights": "w", "content": "c", "options": "", "samples": 6}


def test_a_folder_of_format_1_is_continued(tmp_path):
    folder = PredictionFolder(shutil.copytree(Path(__file__).with_name("predictions_1"), tmp_path / "out"))
    assert (folder.begun_step("best"), folder.begun_step(None)) == (4, None)
    with ExitStack() as stack:
        assert folder.open(RECORD, Access(), stack) == [range(2), range(4, 6)]
    (folder.path / "part-000000000003-000000000006.parquet").touch()
    with ExitStack() as stack, pytest.raises(InputError, match="overlap at sample 3"):
        folder.open(RECORD, Access(), stack)


@pytest.mark.parametrize(
    ("last", "is_csv", "expected"),
    [(2.5, False, [1.0, 2.5]), ("a", False, ["1", "a"]), ("7", True, [1, 7]), ("007", True, ["1", "007"])],
)
def test_a_kept_field_has_one_type_for_all_records(last, is_csv, expected):
    records = [CorpusRecord("", {"id": value}) for value in [*["1" if is_csv else 1] * 1024, last]]
    files = RecordFiles("", lambda: iter([records]), is_csv)
    survey = files.survey(["id"])
    cursor = RecordCursor(files, survey.length)
    assert files.column([cursor[1024], cursor[0]], "id", survey.types["id"]).to_pylist() == expected[::-1]


@pytest.mark.parametrize("word", ["data.scale=2", "optimizer.lr=1", "data.test_path=test.csv", "test.csv"])
def test_settings_that_would_have_no_effect_are_refused(word):
    with pytest.raises(InputError, match="--data"):
        given_job([word])


def test_corrected_data_keep_the_finished_parts_only_on_request():
    folder = PredictionFolder(Path(__file__).with_name("predictions_1"))
    corrected = {**RECORD, "content": "other", "missing": "drop"}
    with pytest.raises(InputError, match=r"set data\.changed=accept"):
        folder.check(corrected)
    folder.accepts_changes = True
    folder.check(corrected)
    with pytest.raises(InputError, match="other data"):
        folder.check({**corrected, "samples": 5})
