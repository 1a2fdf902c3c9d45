"""How long does a step of DP-SGD take, beside Opacus's own?

A whole step with Poisson batches of 128 samples over all ranks, in memory, on one thread a rank: a loop with `Run` and
`distribute` (hpctrain), and `PrivacyEngine.make_private` with per-sample gradients (opacus) and with ghost clipping
(opacus_ghost). On several ranks Opacus has its own DDP over Gloo. Its noise is that of torch's fast generator, which is
not cryptographic. The ratio is to the faster of the two. All fuse their SGD, and keep freed memory.

Milliseconds of one step on the slowest rank. Contenders take turns, and ratios are taken inside a turn.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples


def main() -> None:
    """Publish one of the two results."""
    made = parser(__doc__, repeats=10)
    made.add_argument("--ranks", type=positive_numbers, default="1,2", help="world sizes")
    made.add_argument("--accuracy", action="store_true", help="instead: accuracy against epsilon on the digits")
    asked = made.parse_args()
    if asked.accuracy:
        from benchmarks.privacy.accuracy import publish_accuracy

        publish_accuracy(asked)
        return
    report = Report(
        "privacy", (__doc__ or "").strip(), "ms", {"times Opacus": {"hpctrain": ["opacus", "opacus_ghost"]}}
    )
    publish((sample for ranks in asked.ranks for sample in measure(ranks, asked.repeats)), report, asked)


def measure(ranks: int, repeats: int) -> Iterator[Sample]:
    """The samples of one world."""
    with tempfile.TemporaryDirectory() as folder:
        out, environment = Path(folder, "samples.jsonl"), {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        finish(
            start(["-m", "benchmarks.privacy.rank", str(repeats), str(out)], ranks, tuned(ranks) | environment), 1800
        )
        yield from read_samples(out)


if __name__ == "__main__":
    main()
