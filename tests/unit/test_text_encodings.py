"""All readers of users' text decode a file alike."""

from pathlib import Path

import pytest

from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.csv_content import read_content
from hpctrain.errors import DataError
from hpctrain.job.load import load_job
from hpctrain.pretrained.records import blocks_of
from hpctrain.security.keys import KeySource
from hpctrain.slurm.job_text import text_for_script
from hpctrain.slurm.site import load_site

UNICODE = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
FORMS = {"csv": "text\r\n%s\r\n", "jsonl": '\r\n{"text": "%s"}\r\n', "text": "\r\n%s\r\n"}


@pytest.mark.parametrize("source", FORMS)
@pytest.mark.parametrize(
    ("text", "encoding", "asked"),
    [
        *(("Größe 3 €", encoding, "") for encoding in (*UNICODE, "cp1252")),
        ("Größe", "utf-8-sig", "cp1251"),
        ("大きさ", "shift_jis", "shift_jis"),
    ],
)
def test_corpora_and_tables(source: str, text: str, encoding: str, asked: str, tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes((FORMS[source] % text).encode(encoding))
    notes: list[str] = []
    [[record]] = blocks_of(source, [path], by_line=True, encoding=asked, note=notes.append)
    assert record.fields() == {"text": text}
    assert len(notes) == (encoding == "cp1252")
    if source == "csv":
        table = read_content(path, asked, Catalog())
        assert table.text.tobytes().decode(table.encoding) == FORMS[source] % text
        assert set(notes) <= set(table.notes)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"caf\xe9\ncaf\xc3\xa9", "line 2 is not in UTF-8 .* but line 3 seems to be"),
        (b"caf\xc3\xa9\ncaf\xe9", "line 3 is not in UTF-8 .* but line 2 seems to be"),
        ("大きさ".encode("shift_jis"), "line 2 .* does not look like Windows-1252: set data.encoding"),
    ],
)
def test_a_doubtful_encoding_is_refused_alike(content: bytes, message: str, tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes(b"text\n" + content)
    with pytest.raises(DataError, match=message):
        list(blocks_of("csv", [path], by_line=True))
    with pytest.raises(DataError, match=message):
        read_content(path, "", Catalog())


@pytest.mark.parametrize("encoding", UNICODE)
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
