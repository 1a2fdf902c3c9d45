"""How long does a step of tuning a pretrained language model on chats take, and how much memory does it need?

distilgpt2 (82 M weights) in float32, one thread a rank, with AdamW and clipping, on the same global batches of made-up
chats. The second half of a chat is the answer, and only that is learned. The lengths in a step are the quantiles of a
log-normal distribution (median 48 tokens, sigma 0.7), in a seeded random order. "batch" is the chats of a rank, and
"tokens" the real tokens of all ranks in a step: divide them by the time for the tokens a second.

hpctrain runs a job with task.kind=causal_lm and its defaults. The others use DistributedDataParallel over Gloo. trainer
is the Trainer of transformers with its defaults. trl is the SFTTrainer of TRL (the extra "benchmarks") at its best: no
padding, its chunked loss, fused AdamW, no gradient checkpointing, gradients as views of the buckets, no search for
unused parameters, no broadcast of buffers. It gets the two changes that the job makes to the model: no dropout inside
attention, and GELU as one operation. Its loss is also patched where it has no setting: it skips the tokens that are not
learned, as it does on a GPU, and has chunks that suit a CPU. Like the job, it gives its ranks about equally many
tokens, multiplies with oneDNN, and keeps freed memory; trl_returning does not keep it. `--others` can add trl_unpatched
and trl_padded.

Time is that of one step on the slowest rank, after two that are not counted. Memory is the peak of each rank's
proportional memory (Pss, without mapped files) in one more step, summed over the ranks. Contenders take turns, launch
by launch. The first two steps have no dropout, and each has the same loss for all to 1e-5: the run fails otherwise.
"""

from __future__ import annotations

import argparse
import json
import math
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.launch import KEEPING_FREED_MEMORY, finish, start, tuned
from benchmarks.harness.measure import in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample

OTHERS = ("trainer", "trl", "trl_returning", "trl_unpatched", "trl_padded")
WITHOUT_ALLOCATOR_SETTINGS = ("hpctrain", "trainer", "trl_returning")
COMPARISONS = {f"times {name}": {"hpctrain": [name]} for name in OTHERS}
LONGEST_SECONDS = 1800.0  # of one launch: what takes longer hangs


def main() -> None:
    """Publish the times, and then the memory of the same launches."""
    made = parser(__doc__, repeats=5)
    made.add_argument("--model", default="distilbert/distilgpt2", help="a GPT-2, by its name on the hub or its folder")
    made.add_argument("--ranks", type=positive, default=2)
    made.add_argument("--batch", type=positive, default=8, help="chats of a rank in a step")
    made.add_argument("--median", type=positive, default=48, help="of the tokens in a chat")
    made.add_argument("--steps", type=positive, default=2, help="that are timed in a launch")
    made.add_argument("--others", type=some_of(OTHERS), default="trainer,trl", help="comma-separated")
    asked = made.parse_args()
    memory: list[Sample] = []
    report = Report("finetune", (__doc__ or "").strip(), "ms", COMPARISONS, ("hpctrain", *OTHERS))
    publish(measure(asked, memory), report, asked)
    publish(memory, replace(report, unit="MiB", variant="memory"), asked)


def measure(asked: argparse.Namespace, memory: list[Sample]) -> Iterator[Sample]:
    """The samples of time; appends those of memory. hpctrain is first: it leaves its batches for the others."""
    environment = tuned(asked.ranks) | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    environment["HF_HUB_DISABLE_TELEMETRY"] = "1"  # TRL obeys it too
    losses = []
    with tempfile.TemporaryDirectory() as folder:
        for repeat, name in in_turns(["hpctrain", *asked.others], asked.repeats):
            command = [str(Path(__file__).with_name("rank.py")), name, folder]
            command += [f"--{key}={getattr(asked, key)}" for key in ("model", "batch", "median", "steps")]
            allocator = {} if name in WITHOUT_ALLOCATOR_SETTINGS else KEEPING_FREED_MEMORY
            finish(start(command, asked.ranks, environment | allocator), LONGEST_SECONDS)
            found = json.loads(Path(folder, "measured.json").read_text())
            losses.append(found["losses"])
            if not all(math.isclose(*pair, rel_tol=1e-5) for pair in zip(losses[0], losses[-1], strict=True)):
                raise SystemExit(f"{name} has the losses {losses[-1]}, and hpctrain {losses[0]}")
            rows = json.loads(Path(folder, "rows.json").read_text())
            tokens = sum(len(row["input_ids"]) for row in rows[: asked.ranks * asked.batch])
            case = {"ranks": asked.ranks, "batch": asked.batch, "tokens": tokens}
            memory.append(Sample(case, name, repeat, found["bytes"]))
            yield Sample(case, name, repeat, found["seconds"])


if __name__ == "__main__":
    main()
