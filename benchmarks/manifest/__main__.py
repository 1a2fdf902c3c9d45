"""What does the manifest of a large checkpoint cost rank 0?

Llama-2-7B with Adam and `shard="parameters"`. One process describes the parts of all ranks, and then does the work of
rank 0 in a local folder: it unpickles the descriptions, publishes, and prunes to 3 checkpoints. To open is to find the
newest checkpoint, load its manifest and check the sizes of its files. Times are medians of processor time.

The files of arrays are sparse. Writing and verifying them, the network and the latency of a file server are not
included.
"""

from __future__ import annotations

import pickle
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.page import aligned, page
from benchmarks.harness.result_files import read_environment, result_files
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.manifest.simulated import written_by_rank
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import begin, publish
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.comm.solo import Solo

KEEP = 3
COLUMNS = ("received MB", "manifest MB", "publish and prune s", "open s")


def main() -> None:
    options = parser(__doc__, repeats=3, in_parts=False)
    options.add_argument("--ranks", type=positive_numbers, default="1024", help="world sizes, comma-separated")
    asked = options.parse_args()
    with result_files("manifest", asked) as files:
        files.begin()
        table = [["ranks", *COLUMNS]]
        for ranks in asked.ranks:
            with tempfile.TemporaryDirectory() as folder:
                samples = [*measure(Folder(Path(folder)), ranks, asked.repeats)]
            append_samples(files.data, samples)
            medians = (median(sample.value for sample in samples if sample.contender == name) for name in COLUMNS)
            table.append([f"{ranks:,}", *(f"{value:.2f}" for value in medians)])
        print(aligned(table))
        text = page("manifest", (__doc__ or "").strip(), {"Rank 0": table}, read_environment(files.data))
        files.page.write_text(text, encoding="utf-8")


def measure(storage: Folder, ranks: int, repeats: int) -> Iterator[Sample]:
    """Only saves that remove an old checkpoint count."""
    written = [*written_by_rank(ranks)]
    messages = [*map(pickle.dumps, written)]
    for step in range(KEEP + repeats):
        draft = begin(Solo(), storage, step, {})
        for name, entry in (item for files in written for item in files.entries.items()):
            with Path(draft.name, name).open("wb") as file:
                file.truncate(entry["bytes"])
        began = time.process_time()
        location = publish(Solo(), draft, [*map(pickle.loads, messages)], KEEP)
        published = time.process_time()
        Checkpoint(storage, manifest.newest_first(storage)[0])
        seconds = published - began, time.process_time() - published
        megabytes = sum(map(len, messages)) / 1e6, Path(location, manifest.NAME).stat().st_size / 1e6
        if step >= KEEP:
            for name, value in zip(COLUMNS, (*megabytes, *seconds), strict=True):
                yield Sample({"ranks": ranks}, name, step - KEEP, value)


if __name__ == "__main__":
    main()
