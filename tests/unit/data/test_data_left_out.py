"""Data in a folder that are not read because of their names are counted. The markers of tools are not."""

import pandas as pd
import pytest

from hpctrain.data.sources.files import list_folder, place_of
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError
from hpctrain.pretrained.records import corpus_files

NOTE = "not read because of the first character of their name: 3, such as .b."


@pytest.mark.parametrize("kind", ["csv", "parquet", "text"])
def test_hidden_data_are_counted(tmp_path, kind):
    table = pd.DataFrame({"x": [0.5, 1.5], "label": [0, 1]})
    for name in ("a", ".b", "_c", "_old/d", "_old/e", "_temporary/f"):
        (path := tmp_path / f"{name}.{kind}").parent.mkdir(exist_ok=True)
        (table.to_parquet if kind == "parquet" else table.to_csv)(path, index=False)
    for name in ("_SUCCESS", "_metadata", ".DS_Store", f"._a.{kind}", f".a.{kind}.crc"):
        (tmp_path / name).touch()
    options, notes = SourceOptions(str(tmp_path), context=4), []
    assert NOTE in open_source(kind, options).notes[-1]
    assert corpus_files(kind, str(tmp_path), note=notes.append) == [tmp_path / f"a.{kind}"]
    assert NOTE in notes[0]
    remote = list_folder(place_of(f"local://{tmp_path}"))
    assert NOTE in remote.notes_on_rest(remote.files)[0]
    (tmp_path / f"a.{kind}").unlink()
    with pytest.raises(DataError, match="only names that are hidden by their first character"):
        open_source(kind, options)
