"""All readers of users' text decode a file alike."""

from pathlib import Path

import pytest

from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.csv_content import read_content
from hpctrain.errors import DataError, InputError
from hpctrain.job.load import load_job
from hpctrain.pretrained.records import blocks_of
from hpctrain.security.keys import KeySource
from hpctrain.slurm.job_text import text_for_script
from hpctrain.slurm.site import load_site

FORMS = {"csv": "text\r\n%s\r\n", "jsonl": '\r\n{"text": "%s"}\r\n', "text": "\r\n%s\r\n"}


@pytest.mark.parametrize("source", FORMS)
@pytest.mark.parametrize(
    ("text", "encoding", "setting"),
    [
        ("Größe 3 €", "utf-8", ""),
        ("Größe 3 €", "utf-8-sig", ""),
        ("Größe 3 €", "utf-8-sig", "utf-8"),
        ("Größe 3 €", "utf-8-sig", "cp1251"),
        *(("Größe 3 €", encoding, encoding) for encoding in ("cp1252", "utf-16", "utf-16-be", "utf-32")),
        ("Größe 3 €", "utf-16", "utf-16-le"),
        ("Příliš", "cp1250", "cp1250"),
        ("大きさ", "cp932", "cp932"),
    ],
)
def test_corpora_and_tables(source: str, text: str, encoding: str, setting: str, tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes((FORMS[source] % text).encode(encoding))
    [[record]] = blocks_of(source, [path], by_line=True, encoding=setting)
    assert record.fields() == {"text": text}
    if source == "csv":
        assert read_content(path, setting, Catalog()).text.tobytes().decode() == FORMS[source] % text


@pytest.mark.parametrize(
    ("text", "encoding", "setting", "problem"),
    [
        ("Größe", "cp1252", "", "line 2 is not UTF-8"),
        ("Příliš", "cp1250", "", "line 2 is not UTF-8"),
        ("大きさ", "cp932", "", "line 2 is not UTF-8"),
        ("大、小", "cp932", "cp1252", "line 2 is not CP1252"),
        ("длина ширина", "utf-16", "", "line 1 is not UTF-8"),
        ("size", "utf-16-le", "", "line 1 is not UTF-8"),
        ("size", "utf-16-be", "", "line 1 is not UTF-8"),
        ("size", "utf-16", "cp1252", "line 1 is not CP1252"),
        ("odd", "utf-8", "utf-16", "line 1 is not UTF-16"),
    ],
)
def test_another_encoding_is_refused_alike(
    text: str, encoding: str, setting: str, problem: str, tmp_path: Path
) -> None:
    path = tmp_path / "data"
    path.write_bytes(f"text\n{text}\n".encode(encoding))
    message = f'data, {problem} text.*: set data.encoding, .*"cp1252".*"utf-16"'
    with pytest.raises(DataError, match=message):
        list(blocks_of("csv", [path], by_line=True, encoding=setting))
    with pytest.raises(DataError, match=message):
        read_content(path, setting, Catalog())


@pytest.mark.parametrize("setting", ["", "cp1252"])
def test_a_cell_of_a_table_may_have_a_nul(tmp_path: Path, setting: str) -> None:
    content = b"a,b\n1,x\n2,y\0\n"
    (tmp_path / "data").write_bytes(content)
    assert read_content(tmp_path / "data", setting, Catalog()).text.tobytes() == content


def test_a_nul_in_a_corpus_is_named(tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes(b"one\ntwo\0\n")
    with pytest.raises(DataError, match=r"line 2 is not UTF-8 text \(it has a NUL byte\)"):
        list(blocks_of("text", [path], by_line=True))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_settings_and_keys(encoding: str, tmp_path: Path) -> None:
    path = tmp_path / "a.toml"
    path.write_bytes("[run]\r\nseed = 7 # Größe\r\n".encode(encoding))
    assert load_job(path).run.seed == 7
    assert text_for_script(str(path)) == "[run]\nseed = 7 # Größe\n"
    path.write_bytes('partition = "groß"\r\n'.encode(encoding))
    assert load_site(str(path)).partition == "groß"
    path.write_bytes(f"{'ab' * 32}\r\n".encode(encoding))
    path.chmod(0o600)
    assert KeySource(file=str(path)).key.secret == b"\xab" * 32


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le"])
def test_settings_and_keys_must_be_in_utf_8(encoding: str, tmp_path: Path) -> None:
    path = tmp_path / "a.toml"
    path.write_bytes("# Größe\n".encode(encoding))
    for read in (load_job, text_for_script, load_site):
        with pytest.raises(InputError, match=r"line 1 is not UTF-8 text.*: save the file as UTF-8$"):
            read(str(path))
    path.chmod(0o600)
    with pytest.raises(InputError, match="digits in UTF-8"):
        _ = KeySource(file=str(path)).key
