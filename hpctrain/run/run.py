"""`Run`: gives a training loop its run directory, reports, checkpoints and stop requests.

This file has the methods for scripts and callbacks. `lifecycle.py` opens and closes the run, and `script_run.py` has
what jobs do not use.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import isnan
from os import PathLike, fspath
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpctrain.arrays.host_transfers import as_scalar, read_scalars
from hpctrain.deprecated import moved_method
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job.describe import written
from hpctrain.job.run_settings import RunSettings
from hpctrain.launch.world import World
from hpctrain.parallel.checks.counted_samples import do_samples_count
from hpctrain.run.lifecycle import RunLifecycle
from hpctrain.run.metric_objects import MetricObjects
from hpctrain.run.reports import RunReports
from hpctrain.run.step_end import StepEnd
from hpctrain.run.votes import MOST_VALUES
from hpctrain.run_dir.run_dir import RunDir

if TYPE_CHECKING:
    from hpctrain.run.loader import RunLoader
    from hpctrain.run.script_run import ScriptRun

_RECORDED = ("step", "epoch")  # in every line anyway
_RESERVED = ("seconds", "samples_per_second", "bytes_sent")


class Run(RunLifecycle):
    """What a job has, for your own loop: see docs/own_loop.md.

        with hpctrain.Run("rain", dir="runs/rain") as run:
            model, optimizer = hpctrain.distribute(model.to(run.device), optimizer)
            loader = run.loader(dataset, batch_size=64)
            run.track(model=model, optimizer=optimizer)
            for epoch in run.epochs(100):
                for inputs, targets in loader:
                    optimizer.zero_grad()
                    loss = run.mean((model(inputs) - targets) ** 2)
                    loss.backward()
                    optimizer.step()
                    run.step(loss=loss)

    All ranks make the same calls, except `log` and `note`.

    Attributes:
        world: all ranks.
        num_steps: made so far, with those of earlier starts.
        privacy: with DP-SGD; its `epsilon` is what is spent so far.
        final: the figures of the summary, by name.
        summary: the content of summary.json, from the end on.
    """

    def __init__(
        self, name: str = "run", *settings: str, dir: str | PathLike[str] | None = None, seed: int | None = None
    ) -> None:
        """Nothing happens until the `with` block begins.

        Args:
            name: of the run.
            settings: those of the sections `run` and `checkpoint`, such as "checkpoint.every_minutes=30", and the step
                limit "training.max_steps=1000". Those in the environment variable HPCTRAIN_SETTINGS take precedence.
            dir: the run directory; the run continues from its newest checkpoint. Default: a new one in runs/NAME.
            seed: of the order of samples, of their augmentation, and of the global random generators that the script
                does not seed; default: 0, or that of the continued run.
        """
        named = [f"run.name={written(name)}", *([] if seed is None else [f"run.seed={seed}"])]
        if dir is not None:
            named += [f"run.dir={written(fspath(dir))}", "run.resume=auto"]
        super().__init__([*named, *settings])
        self.metric_objects = MetricObjects(self, self._counts_for_metric, self._compare_later)

    @classmethod
    def of_job(cls, world: World, settings: RunSettings) -> Run:
        """For the trainer. Outside of a `with` block it writes nothing but checkpoints, to `run.dir`."""
        run = cls()
        run._is_script = False
        run._join(world, settings)
        run._use(RunDir(Path(settings.run.dir)))
        return run

    # Set-up

    def track(self, **objects: Any) -> None:
        """Put the state of these objects into every checkpoint, and load it now if the run is continued.

        An object has `state_dict()` and `load_state_dict()`, or is a random generator, a dict, a list, a tensor, or an
        array of NumPy or CuPy. Call it after `distribute`. Raises ModelError for an object that cannot be saved, or
        loaded.
        """
        if self._loop:
            self.metric_objects.watch()
            self._loop.draws.compare_seeds()
            self._loop.arrival.track(objects)
            self._loop.draws.after_track()
            self._loop.checks.on_track(objects)
            # Unlike with torch, the script has chosen its GPU itself.
            if self.reports.gpu is None and (gpu := self._loop.models.cupy_gpu()):
                self.reports.engine = "cupy"
                self._report_gpu(gpu)
        else:
            self.tracked.add(objects)
        for thing in objects.values():
            if hasattr(thing, "register_step_pre_hook"):
                self._until_the_end.enter_context(self.timer.timing_steps_of(thing))
        if self._loop:
            self._loop.after_track()

    @property
    def is_catching_up(self) -> bool:
        """Whether a resumed script is between loops that it had finished, where its objects have a later state."""
        return self._loop is not None and self._loop.arrival.is_catching_up

    def loader(
        self,
        dataset: Any,
        batch_size: int | None = None,
        shuffle: bool | None = None,
        *,
        sampler: Any = None,
        batch_sampler: Any = None,
        cost: Any = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        drop_last: bool = False,
        divided: bool = False,
        **options: Any,
    ) -> RunLoader:
        """Yields this rank's part of each batch of `batch_size` samples, which is the same on any number of ranks.

        `options`: those of torch's DataLoader for its workers, such as `num_workers`. If a batch has no sample for this
        rank, it gets a filler, to which `mean`, `sum` and `forward_backward` give no weight. A map-style data set is
        shuffled by default. `divided`: an IterableDataset gives each replica other samples, see `stream_part`.
        `sampler` and `batch_sampler` are those of one process, and `cost` balances the ranks: see docs/samplers.md.

        A tuple or dict of NumPy or CuPy arrays is a table, with a row for each sample. Its batches are arrays of the
        same library, which have 0 rows on a rank without samples. It takes `shuffle`, `drop_last` and `cost`:

            for x, y in run.loader((inputs, targets), batch_size=64):
                gradient = run.world.all_reduce(x.T @ (x @ weights - y))

        Other data sets give tensors if torch is installed, and else arrays.
        """
        script = self._of_script("loader")
        self.metric_objects.watch()
        options.update(shuffle=shuffle, sampler=sampler, batch_sampler=batch_sampler, cost=cost)
        return script.loader(dataset, batch_size, collate=collate_fn, drop_last=drop_last, divided=divided, **options)

    # Loops

    def epochs(self, number: int) -> Iterator[int]:
        """Like `range(number)`, from the epoch of the checkpoint on. It ends early at the step limit, or by `stop`."""
        loop = self._of_script("epochs").loop
        self.metric_objects.watch()
        return loop.draws.in_loop(f"epochs {loop.position.phase}", loop.epochs(number), loop.arrival)

    def steps(self, number: int) -> Iterator[int]:
        """Like `epochs`, for a loop that makes one step in each round: from `num_steps` to `number`."""
        loop = self._of_script("steps").loop
        self.metric_objects.watch()
        return loop.draws.in_loop(f"steps {number}", loop.steps(number), loop.arrival)

    # Values of the global batch

    def mean(self, values: Any, weights: Any = None, *, loader: RunLoader | None = None) -> Any:
        """The mean of `values` over the global batch, on every rank; its `backward()` gives the gradient of that mean.

        With `weights`, such as the number of real tokens of each sample, it is the sum of all values divided by the sum
        of all weights; 0 if that is 0. `loader`: that of the values, if the loop has batches of several.

        The result is a tensor, unless torch is not installed or the run has made a loader of a table. Then values that
        are no tensors give a NumPy scalar, or a CuPy array on their GPU. The same holds for `sum` and `gather`.
        """
        return self._of_script("mean").mean(values, weights, loader)

    def sum(self, values: Any, *, loader: RunLoader | None = None) -> Any:
        """The sum of `values`, (samples, ...), over the samples of the global batch: in 64 bits, without a gradient."""
        return self._of_script("sum").sum(values, loader)

    def gather(self, values: Any, *, loader: RunLoader | None = None) -> Any:
        """The `values`, (samples, ...), of the global batch on every rank: in its order, and without fillers.

        A loss that is computed from the result, such as a contrastive one, has the gradient of one process. All ranks
        must then call its `backward()`. Without a loader, replicas are taken to have the rows `number::count`. Raises
        ModelError if ranks differ in more than the number of samples, and with DP-SGD.
        """
        return self._of_script("gather").gather(values, loader)

    def _counts_for_metric(self, arguments: Sequence[Any]) -> bool | None:
        """See `MetricObjects`."""
        in_pass = do_samples_count()
        if in_pass is not None or self._script is None:
            return in_pass
        return self._script.counts_for_metric(arguments)

    def _compare_later(self, metric: str, total: float) -> None:
        if self._loop:
            self._loop.checks.on_logged({metric: total}, is_metric=True)

    # Steps, results and requests

    def step(self, **values: Any) -> None:
        """End a step: log these numbers, and write a checkpoint if one is due. Call it after the update.

        Numbers that differ between ranks are averaged, by their samples. After a stop request it saves, and exits the
        script with code 75.
        """
        if len(values) > MOST_VALUES:
            raise ModelError(f"run.step() got {len(values)} values, and takes {MOST_VALUES}: pass others to run.log()")
        loop = self._of_script("step").loop
        if not self.num_steps:
            loop.draws.before_first_step(has_pass=bool(loop.passes.open_passes))
        loop.step(self._read("run.step()", values))

    def _read(self, caller: str, values: Mapping[str, Any]) -> dict[str, float]:
        """With one wait for a GPU. Raises ModelError."""
        scalars = _as_scalars(caller, values)
        self.timer.learning_rate, *numbers = read_scalars([self.timer.learning_rate, *scalars.values()])
        if any(map(isnan, numbers)) and self._script and isnan(self._script.divisors):
            raise ModelError(
                "run.mean() got weights that are negative or not finite: pass finite weights of at least 0"
            )
        return dict(zip(scalars, numbers, strict=True))

    def log(self, **values: Any) -> None:
        """Record results at this step, such as those of an evaluation: the numbers of rank 0. Any rank may call it.

        If ranks of a script give different numbers, a warning follows at the next checkpoint, or at the end.
        """
        numbers = self._read("run.log()", values)
        if self.is_catching_up:
            return
        named = {f"test_{name}" if name in ("loss", "accuracy") else name: number for name, number in numbers.items()}
        if self._loop:
            self.reports.begin(self._loop.info())
            self._loop.note_results(named)
            self._loop.checks.on_logged(numbers)
        epoch = self._loop.position.epoch if self._loop else self.epoch_of_step(self.num_steps)
        self.step_end.record_evaluation(named, epoch=epoch, samples=0, seconds=self.timer.restart())

    def save(self) -> None:
        """Ask for a checkpoint: it is written at the end of the next step, or of this epoch."""
        self.wants_checkpoint = True

    def stop(self) -> None:
        """Ask to end training as completed, e.g. for early stopping: at the end of the next step, or of this epoch."""
        self.wants_end = True

    def _of_script(self, caller: str) -> ScriptRun:
        if self._script is None:
            where = "inside `with hpctrain.Run(...) as run:`" if self._is_script else "in a script, not in a job"
            raise SettingsError(f"run.{caller}() only works {where}")
        return self._script

    # Deprecated

    find_device_path = moved_method("reports", RunReports.find_device_path)
    describe = moved_method("reports", RunReports.describe)
    begin = moved_method("reports", RunReports.begin)
    report = moved_method("reports", RunReports.report)
    end = moved_method("reports", RunReports.end)
    fail = moved_method("reports", RunReports.fail)
    watch_best = moved_method("step_end", StepEnd.watch_best)
    add_step = moved_method("step_end", StepEnd.add_step)
    agree_on_saves = moved_method("step_end", StepEnd.agree_on_saves)
    write_checkpoint = moved_method("step_end", StepEnd.write_checkpoint)
    write_snapshot = moved_method("step_end", StepEnd.write_snapshot)
    note_stop = moved_method("step_end", StepEnd.note_stop)


def _as_scalars(caller: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Raises ModelError for a value that is not one number, or a name that metrics.jsonl uses for something else."""
    numbers = {}
    for name, value in values.items():
        if name in _RESERVED:
            raise ModelError(f"{caller} got {name}=..., which the run measures itself: use another name")
        try:
            if isinstance(value, str | bytes):
                raise TypeError
            numbers[name] = as_scalar(value)
        except (TypeError, ValueError, RuntimeError):
            shape = f" of shape {tuple(value.shape)}" if hasattr(value, "shape") else ""
            raise ModelError(
                f"{caller} got a {type(value).__name__}{shape} as {name}: pass one number, such as run.mean(values)"
            ) from None
    return {name: number for name, number in numbers.items() if name not in _RECORDED}
