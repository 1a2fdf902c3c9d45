"""A store of remote data fails while ranks train: they wait for it, or save and end, and the run is continued."""

from __future__ import annotations

import json
import runpy
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pytest
from support.run_files import metric_lines

from hpctrain.run.outage import MOST_STARTS, STARTS

pytest.importorskip("fsspec")
Image = pytest.importorskip("PIL.Image")

SECRET = "sEcReT"
DOWN = (503, {"Retry-After": "7200"}, b"")  # no job waits for that long
STEPS_PER_EPOCH = 4
LATE_IMAGE = "train/cat/3.png"  # of the last batch: rank 1 may read the first before rank 0 has logged the start
SETTINGS = (
    *("data.source=images", "data.normalize=none", "data.scale=255", "model.engine=numpy", "model.kind=mlp"),
    *("optimizer.name=adam", "training.epochs=3", "training.batch_size=4", "run.curves=false", "run.forecast=false"),
    *("parallel.strategy=all_reduce", "run.log_every=1", "run.resume=auto"),
    "data.decoded_copy=none",  # so that each epoch asks the store
)
SAYS_ITS_CODE = ("sh", "-c", '"$@"; echo "a rank ends with $?"', "rank")


class Store:
    """Images over WebHDFS. They are read one by one in each epoch, so that a fault of one reaches a single rank."""

    def __init__(self, url: str, server: Any, launch: Callable, run: Path) -> None:
        url = url.replace("//", f"//me:{SECRET}@")
        self.command = (
            *("python", "-m", "hpctrain.train", *SETTINGS),
            *(f"data.path={url}/train", f"data.test_path={url}/test", f"run.dir={run}"),
        )
        self.server, self.run, self._launch = server, run, launch

    def fails(self, image: str, num_reads: int, fault: object, *, once: bool = False) -> Event:
        """After so many reads of an image in the next start. Returns an event that is set by the first fault."""
        reads, has_failed, before = Counter[str](), Event(), self._begun()

        def answer(request: Any) -> object:
            if image not in request.path or "datanode" not in request.path or self._begun() == before:
                return None
            reads[image] += 1
            if reads[image] <= num_reads or (once and has_failed.is_set()):
                return None
            has_failed.set()
            return fault

        self.server.fault = answer
        return has_failed

    def _begun(self) -> int:
        """Changes when a start has opened its data and built its model."""
        log = self.run / "logs" / "rank-0000.log"
        return log.read_text().count(" INFO startup ") if log.exists() else 0

    def recovers(self) -> None:
        self.server.fault = lambda request: None

    def train(self, *settings: str, code: int = 0, ranks: int = 2) -> dict[str, Any]:
        """The summary of a start, in which all ranks must end with `code`."""
        is_abort = code == 2
        self.done = done = self._launch(
            *SAYS_ITS_CODE * (not is_abort), *self.command, *settings, ranks=ranks, timeout=180
        )
        assert done.returncode == 2 if is_abort else done.stdout.count(f"a rank ends with {code}\n") == ranks
        assert "Traceback" not in done.stderr
        written = [file.read_bytes() for file in self.run.rglob("*") if file.is_file()]
        assert not any(SECRET.encode() in text for text in [*written, done.stdout.encode(), done.stderr.encode()])
        return json.loads((self.run / "summary.json").read_text())


@pytest.fixture
def store(repository: Path, launch: Callable, tmp_path: Path) -> Iterator[Store]:
    random = np.random.default_rng(0)
    for part, number in {"train": 8, "test": 3}.items():
        for label in ("cat", "dog"):
            (folder := tmp_path / "data" / part / label).mkdir(parents=True)
            for index in range(number):
                Image.fromarray(random.integers(0, 255, (4, 4), np.uint8)).save(folder / f"{index}.png")
    serve = runpy.run_path(str(repository / "tests/unit/data/remote_servers.py"))["serve"]
    with serve("webhdfs", tmp_path / "data") as (url, server):
        yield Store(url, server, launch, tmp_path / "run")


def undisturbed(store: Store, train_all: Callable, *settings: str) -> Path:
    data, run = store.run.with_name("data"), store.run.with_name("undisturbed")
    paths = (f"data.path={data}/train", f"data.test_path={data}/test", f"run.dir={run}")
    train_all([(*SETTINGS, *paths, *settings)], ranks=2)
    return run


def results(run: Path) -> list[object]:
    summary = json.loads((run / "summary.json").read_text())
    lines = metric_lines(run)
    losses = [(line["step"], line.get("loss"), line.get("test_loss")) for line in lines]
    return [*(summary.get(key) for key in ("status", "weights_sha256", "final", "error")), losses]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        "data.prefetch=0 parallel.strategy=local_sgd",
        "parallel.pipeline=2 parallel.micro_batches=2",
        "parallel.tensor=2",
        "parallel.strategy=parameter_server",
        "model.engine=torch parallel.shard=parameters",
    ],
)
def test_a_run_that_outages_interrupt_ends_as_an_undisturbed_one(
    store: Store, train_all: Callable, settings: str
) -> None:
    store.fails(LATE_IMAGE, 1, 503)
    summary = store.train(*settings.split(), "data.retries=1", code=75)
    assert summary["status"] == "preempted"
    assert 0 < summary["steps"] < 2 * STEPS_PER_EPOCH  # in the first epoch if both ranks read the image
    assert f"{LATE_IMAGE} is not available: HTTP 503 Service Unavailable (2 requests" in summary["error"]
    assert (store.run / "checkpoints" / f"step-{summary['steps']:08d}").is_dir()
    store.fails("test/dog/2.png", 0, DOWN)  # in an evaluation
    assert store.train(*settings.split(), code=75)["steps"] in (STEPS_PER_EPOCH, 2 * STEPS_PER_EPOCH)
    store.recovers()
    store.train(*settings.split())
    assert results(store.run) == results(undisturbed(store, train_all, *settings.split()))


@pytest.mark.slow
def test_an_outage_in_the_last_evaluation_is_no_completion(store: Store, train_all: Callable) -> None:
    store.fails("test/dog/2.png", 2, DOWN)
    assert store.train(code=75)["steps"] == 3 * STEPS_PER_EPOCH
    assert store.train(code=75)["starts_without_progress"] == 1
    store.recovers()
    assert "starts_without_progress" not in store.train()
    assert results(store.run) == results(undisturbed(store, train_all))


@pytest.mark.slow
def test_a_retry_is_no_stall(store: Store, train_all: Callable) -> None:
    has_failed = store.fails(LATE_IMAGE, 1, (429, {"Retry-After": "6"}, b""), once=True)
    store.train("comm.stall_seconds=2", "comm.stall_action=stop")
    assert has_failed.is_set()
    assert "has waited" not in store.done.stderr
    assert "HTTP 429 Too Many Requests; retry 1" in "".join(log.read_text() for log in store.run.glob("logs/*.log"))
    assert results(store.run) == results(undisturbed(store, train_all))


@pytest.mark.slow
def test_a_stop_request_does_not_wait_for_a_retry(store: Store, start: Callable) -> None:
    has_failed = store.fails(LATE_IMAGE, 1, (503, {"Retry-After": "280"}, b""))
    job = start(*store.command, "data.prefetch=0", ranks=2)
    assert has_failed.wait(60)
    job.process.send_signal(signal.SIGUSR1)
    assert job.finish(60).returncode == 75
    assert len([*store.run.glob("checkpoints/step-*")]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("when", ["opening", "first step"])
def test_starts_without_a_step_are_not_requeued_for_ever(store: Store, when: str) -> None:
    """The batch script requeues a job whose status is "preempted"."""
    statuses = []
    for _ in range(2):
        store.fails(".png", 0, DOWN)
        if when == "opening":
            store.server.fault = lambda request: DOWN
        summary = store.train(code=75)
        statuses.append(summary["status"])
        assert store.done.stderr.count("is not available") == 1
        if STARTS in summary:  # as if all further starts but the last had been made
            (store.run / "summary.json").write_text(json.dumps(summary | {STARTS: summary[STARTS] + MOST_STARTS - 2}))
    assert statuses == ["preempted", "failed"]
    assert "5 starts in a row have made no step" in store.done.stderr
    store.recovers()
    assert store.train()["status"] == "completed"


@pytest.mark.slow
def test_credentials_that_expire_cost_no_step(store: Store, train_all: Callable) -> None:
    store.fails(LATE_IMAGE, 1, 403)
    assert store.train(code=2)["status"] == "failed"
    assert store.done.stderr.count("The run is saved after step") == 1
    store.recovers()
    store.train()
    assert results(store.run) == results(undisturbed(store, train_all))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["hogwild", "parameter_server parallel.consistency=bounded"])
def test_ranks_that_do_not_step_together_lose_no_sample(store: Store, strategy: str) -> None:
    settings = f"parallel.strategy={strategy} optimizer.name=sgd".split()
    store.fails(LATE_IMAGE, 1, DOWN)
    assert STEPS_PER_EPOCH <= store.train(*settings, code=75, ranks=3)["steps"] < 2 * STEPS_PER_EPOCH
    store.fails("test/dog/2.png", 0, DOWN)
    assert store.train(*settings, code=75, ranks=3)["status"] == "preempted"
    store.recovers()
    assert store.train(*settings, ranks=3)["status"] == "completed"
