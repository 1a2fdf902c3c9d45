"""What communication leaves in files: flight records and tuning files."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

from hpctrain.collectives.tuning import file as tuning_file
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.tuning import Tuning
from hpctrain.comm import flight_log
from hpctrain.comm.flight_log import FILE_BYTES, HEADER, HEADER_BYTES, RECORD
from hpctrain.comm.flight_recorder import FlightRecorder
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.flight import flight_table
from support.fuzz.mutate import similar
from support.fuzz.target import AS_JOB, Target, put

_ALGORITHMS = ("native", "ring", "node_shared")


def flight_records(folder: Path):
    recorder, memory = FlightRecorder(1, 4), memoryview(bytearray(FILE_BYTES))
    recorder.record_in(memory)
    for number, group in enumerate(("0-3", "1,3 #2"), 1):
        words = flight_log.words_of("all_reduce", "sum", "float32", group, "a.py:1")
        with recorder.begin(number, 40, flight_log.NOBODY, words, TrafficCounter()):
            yield 3, bytes(memory[: HEADER_BYTES + 3 * RECORD.size])
    yield 0, bytes(memory[: HEADER_BYTES + 3 * RECORD.size])
    yield 7, flight_log.encode_copy([memory], 1e9)


def _change_field(content: bytes, random: Random) -> bytes:
    layout, start = random.choice([(HEADER, 0), *((RECORD, HEADER_BYTES + n * RECORD.size) for n in range(3))])
    fields = [*layout.unpack_from(content, start)]
    place = random.choice((-1, *range(len(fields))))
    fields[place] = similar(fields[place], random)
    return content[:start] + layout.pack(*fields) + content[start + layout.size :]


def read_flight(options: int, content: bytes, folder: Path) -> None:
    """The content is filled up to a rank's file. Options: 3 in the copy of a node, 7 as it is."""
    memory = content.ljust(FILE_BYTES, b"\0")
    if options & 7 != 7:
        content = flight_log.encode_copy([memoryview(memory)], 1e9) if options & 7 == 3 else memory
    logs = [*flight_log.read_all(put(folder / "rank-0001.flight", content))]
    assert f"rank {logs[0].rank} of {logs[0].size}," in flight_table(logs, 10)
    if content is memory and content.startswith(flight_log.MAGIC):
        numbers = filter(None, memoryview(memory)[HEADER_BYTES:].cast("q")[:: RECORD.size // 8])
        assert [record.index for record in logs[0].records] == sorted(numbers)


def tuning_files(folder: Path):
    table = tuning_file.packaged_tables()[0]
    table = replace(table, sizes=table.sizes[::26], seconds={name: table.seconds[name][::26] for name in _ALGORITHMS})
    on_nodes = replace(table, shape=Shape(2, 2, False), links=replace(table.links, between=table.links.messages))
    for options, seed in enumerate((table, on_nodes)):
        tuning_file.write(folder / "tuning.json", [seed])
        yield options, (folder / "tuning.json").read_bytes()


def read_tuning(options: int, content: bytes, folder: Path) -> None:
    tables = tuning_file.read(put(folder / "tuning.json", content), _ALGORITHMS)
    shape = Shape(1 + options % 2, 3, False)
    for table in tuning_file.merged(tables, ()):
        assert shape.distance(table.shape)[2] >= 0
        assert table.thresholds.at(table.sizes[0] - 1) in _ALGORITHMS
        assert table.for_shape(shape).thresholds.at(1000) in (*table.seconds, *_ALGORITHMS)
    if options >= AS_JOB:
        assert Tuning(tables).thresholds("MPICH 5", shape, _ALGORITHMS, "ring").at(1000) in _ALGORITHMS


TARGETS = (Target(read_flight, flight_records, 4, _change_field), Target(read_tuning, tuning_files, 6))
