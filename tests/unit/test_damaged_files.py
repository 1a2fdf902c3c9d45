"""Files that pass their checksums and first checks, but hold values that cannot be used. See also test_fuzz.py."""

from __future__ import annotations

import json
from functools import reduce
from math import inf, nan
from operator import getitem
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.fuzz import checkpoints, communication, data, private, settings

from hpctrain.checkpoint.tensor_file import encode_tensors
from hpctrain.collectives.tuning import file as tuning_file
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.comm import flight_log
from hpctrain.errors import DataError, HpctrainError, InputError

TARGETS = {
    target.name: target for module in (checkpoints, communication, data, private, settings) for target in module.TARGETS
}
TENSOR = ("files", "model-00001-of-00002.safetensors", "tensors", "a[0:3, 0:5]")


def changed(name: str, seed: int, keys: tuple[Any, ...], fields: dict[str, Any], folder: Path) -> tuple[int, bytes]:
    options, content = [*TARGETS[name].seeds(folder)][seed]
    reduce(getitem, keys, tree := json.loads(content)).update(fields)
    return options, json.dumps(tree).encode()


@pytest.mark.parametrize(
    ("name", "seed", "keys", "fields", "message"),
    [
        ("manifest", 2, (), {"parts": [[0, 0, 2], [0, 1, 3]]}, "the parts of model/x leave a gap"),
        ("manifest", 2, (), {"shape": [10**15], "parts": [[0, 0, 10**15]]}, "needs 4,000,000,000,000,000 bytes"),
        ("manifest", 2, (), {"shape": [-1], "parts": []}, "no valid list of tensors"),
        ("manifest", 2, (), {"shape": [4.0]}, "no valid list of tensors"),
        ("manifest", 2, (), {"dtype": "(,"}, "no valid list of tensors"),
        ("manifest", 1, (), {"sequence": "x"}, "no valid sequence"),
        ("manifest", 0, TENSOR, {"starts": [1, 0]}, "but the manifest lists"),
        ("tensor_file", 0, ("a",), {"shape": [-2, -3]}, "no valid header"),
        ("tensor_file", 0, ("empty",), {"shape": [0, 2**64]}, "no valid header"),
        ("tensor_file", 0, ("step",), {"data_offsets": [0.0, 8.0]}, "no valid header"),
        ("tuning", 0, ("tables", 0), {"num_nodes": 0}, '"num_nodes" is 0'),
        ("tuning", 0, ("tables", 0), {"library": 5}, "must be texts"),
        ("tuning", 0, ("tables", 0), {"bytes": [], "microseconds": {}}, '"bytes" is empty'),
        ("tuning", 0, ("tables", 0, "microseconds"), {"native": [-1, 1]}, '"microseconds" has -1'),
        ("tuning", 0, ("tables", 0, "all_reduce", 0), {"up_to_bytes": "8k"}, "\"up_to_bytes\" has '8k'"),
        ("tuning", 0, ("tables", 0, "links", "shared"), {"alpha_us": nan}, '"links" has nan'),
        ("encrypted_index", 0, ("files",), {"../outside": 1}, "files inside its folder"),
        ("encrypted_index", 0, ("files",), {"a.txt": "4"}, "with their sizes"),
        ("ledger", 0, (), {"spent": [["1", 1.5, -1]]}, "is damaged"),
        ("ledger", 0, (), {"starts": []}, "is damaged"),
        ("ledger", 1, (), {"history": [[1.5, -1]]}, "is damaged"),
        ("ledger", 1, (), {"history": []}, "is damaged"),
        ("ledger", 0, (), {"secrets": [""]}, "is damaged"),
        ("ledger", 0, (), {"sampling": [0, 1]}, "is damaged"),
        ("ledger", 0, (), {"journal": [[1, 0, inf]]}, "is damaged"),
        ("preparation", 0, (), {"classes": ["x"]}, "do not fit together"),
        ("preparation", 0, (), {"shift": "x"}, "shift has no real numbers"),
    ],
)
def test_a_wrong_field_is_named(
    tmp_path: Path, name: str, seed: int, keys: tuple[Any, ...], fields: dict[str, Any], message: str
) -> None:
    options, content = changed(name, seed, keys, fields, tmp_path)
    with pytest.raises(HpctrainError, match=message):
        TARGETS[name].read(options | 2, content, tmp_path)  # with 2, checkpoints are also ordered


def flight(size: int = 2, clock: float = 0.0) -> bytes:
    header = flight_log.HEADER.pack(flight_log.MAGIC, 0, size, 1, clock, b"").ljust(flight_log.HEADER_BYTES, b"\0")
    return (header + flight_log.RECORD.pack(1, 1, 0, 0, 1.0, 2.0, b"barrier")).ljust(flight_log.FILE_BYTES, b"\0")


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("job", b"run.seed = 0x" + b"f" * 4000, "thousands of digits"),
        ("job", b"run.seed" + b".a" * 600 + b" = 1", "nested too deeply"),
        ("job_record", b'{"run": {"seed": ' + b"[" * 600 + b"]" * 600 + b"}}", "nested too deeply"),
        ("idx", data.idx_file(8, [2**20, 0]), "needs values in a sample"),
        ("idx", data.idx_file(8, [1] * 70), "at most 32 axes"),
        ("csv", b"a,b\n1,2\n" + b"9" * 100_000 + b"x,3\n", "is not a number"),  # in linear time
        ("job_record", b'{"model": {"pretrained": 1}}', r"job\.json is damaged.*model\.pretrained"),
        ("job_record", b'{"model": {"kind": 1, "pretrained": "' + b"x" * 300 + b'"}}', r"damaged.*model\.kind"),
        ("tuning", b'{"format": "1"}', "of format '1'"),
        ("tuning", b"[" * 100_000, "not JSON"),
        ("ledger", b"[" * 100_000, "is damaged"),
        ("preparation", b"PK\3\4", r"preparation\.npz cannot be read"),
        ("preparation", b"{}", "it has no array 'shape'"),
        ("flight", flight(size=2**21), "rank 0 of 2,097,152"),
        ("flight", flight(clock=nan), "impossible time"),
        ("csv", b'a,b\n1,"x\n' + b"2,y\n" * 3000 + b'3,x"\n' + b"4,y\n" * 6000, "line 2: a label .* 12,005 char"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_wrong_content_is_named(tmp_path: Path, name: str, content: bytes, message: str) -> None:
    with pytest.raises(HpctrainError, match=message):
        TARGETS[name].read(0, content, tmp_path)


def test_parts_may_overlap_if_they_leave_no_gap(tmp_path: Path) -> None:
    checkpoints.read_manifest(*changed("manifest", 2, (), {"parts": [[0, 0, 3], [0, 1, 4]]}, tmp_path), tmp_path)
    checkpoint = checkpoints.Checkpoint(checkpoints.Folder(tmp_path), checkpoints.STORED.name)
    assert checkpoint.read("model/x").tolist() == [1, 2, 3, 4]


def test_an_empty_array_with_many_rows_is_exported_in_one_piece() -> None:
    assert len([*encode_tensors({"a": np.empty((10**8, 0))})]) == 2


def test_the_copy_of_a_node_is_not_unpacked_without_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flight_log, "_MOST_RANKS_OF_A_NODE", 2)
    communication.read_flight(7, flight_log.encode_copy([flight()] * 2, 1.0), tmp_path)
    with pytest.raises(InputError, match="more than 2 ranks"):
        communication.read_flight(7, flight_log.encode_copy([flight()] * 3, 1.0), tmp_path)


@pytest.mark.parametrize("label", ["0-x", "0-3:0", "0-99999999999999"])
def test_a_rank_may_be_in_a_group_with_a_damaged_name(label: str) -> None:
    assert flight_log.in_group(5, label)


@pytest.mark.parametrize("times", [{}, {"native": [None, 1]}, {"native": [0, 1]}])
def test_a_table_without_times_keeps_its_thresholds_in_another_shape(tmp_path: Path, times: dict[str, Any]) -> None:
    _, content = changed("tuning", 0, ("tables", 0), {"microseconds": times, "num_nodes": 1.0}, tmp_path)
    (tmp_path / "edited.json").write_text(content.decode(), encoding="utf-8-sig")
    (table,) = tuning_file.read(tmp_path / "edited.json", ["native", "node_shared"])
    assert table.for_shape(Shape(1, 3, False)).thresholds == table.thresholds


def test_thousands_of_digits_are_an_infinite_input(tmp_path: Path) -> None:
    digits, path = "9" * 4400, tmp_path / "table.csv"
    path.write_text(f"{digits},2\n3,1\n")
    with pytest.raises(DataError, match=r"infinite.*line 1"):
        data.open_alone("csv", path)
