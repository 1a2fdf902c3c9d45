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
from hpctrain.errors import ModelError, SettingsError
from hpctrain.job.describe import written
from hpctrain.job.run_settings import RunSettings
from hpctrain.launch.world import World
from hpctrain.parallel.checks.counted_samples import do_samples_count
from hpctrain.run.lifecycle import RunLifecycle
from hpctrain.run.metric_objects import MetricObjects
from hpctrain.run.votes import MOST_VALUES
from hpctrain.run_dir.run_dir import RunDir

if TYPE_CHECKING:
    from hpctrain.run.loader import RunLoader
    from hpctrain.run.script_run import ScriptRun

_RECORDED = ("step", "epoch")  # in every line anyway
_TEXTS = str, bytes
_RESERVED = ("seconds", "samples_per_second", "bytes_sent")


class Run(RunLifecycle):
    """Gives your own training loop a run directory, logs, checkpoints and an exact resume.

    Use it in a `with` block, which calls `hpctrain.init()` and opens the run directory. Every rank must make the same
    calls, unless a method says otherwise. The guide is docs/own_loop.md, and docs/reference/glossary.md explains words
    such as replica and mesh. A callback of a task gets a run too, but must not call `loader`, `epochs`, `steps`,
    `mean`, `sum`, `gather` or `step`. Methods that are marked "Internal" are not for your scripts.

    Args:
        name: the name of the run.
        settings: texts such as "checkpoint.every_minutes=30". A script takes the step limit, as in
            "training.max_steps=1000", and most settings of the sections `run`, `checkpoint` and `privacy`. For a
            setting that works only in jobs, the error message lists what a script takes. Settings in the environment
            variable HPCTRAIN_SETTINGS take precedence.
        dir: the run directory. If it has a checkpoint, the run resumes from the newest. Default: a new directory in
            runs/NAME.
        seed: the seed for the order of the samples, for their augmentation, and for the global random generators that
            the script does not seed itself. Default: 0, or the seed of the resumed run.

    Attributes:
        world: the `Group` of all ranks.
        num_steps: the number of steps so far, including the steps before a resume.
        privacy: None, unless the run trains with differential privacy (DP-SGD). Then `run.privacy.epsilon` is the
            privacy budget spent so far.
        final: the latest results by name, such as "train_loss". They go into the summary.
        summary: the content of summary.json. It is empty until the run ends.

    Example:
        with hpctrain.Run("example", dir="runs/example") as run:
            model, optimizer = hpctrain.distribute(model.to(run.device), optimizer)
            loader = run.loader(dataset, batch_size=16)
            run.track(model=model, optimizer=optimizer)
            for epoch in run.epochs(2):
                for x, y in loader:
                    x, y = x.to(run.device), y.to(run.device)
                    optimizer.zero_grad()
                    losses = torch.nn.functional.cross_entropy(model(x), y, reduction="none")
                    loss = run.mean(losses)
                    loss.backward()
                    optimizer.step()
                    run.step(loss=loss)
    """

    def __init__(
        self, name: str = "run", *settings: str, dir: str | PathLike[str] | None = None, seed: int | None = None
    ) -> None:
        """Store the arguments. Nothing else happens until the `with` block begins."""
        named = [f"run.name={written(name)}", *([] if seed is None else [f"run.seed={seed}"])]
        if dir is not None:
            named += [f"run.dir={written(fspath(dir))}", "run.resume=auto"]
        super().__init__([*named, *settings])
        self.metric_objects = MetricObjects(self, self._counts_for_metric, self._compare_later)

    @classmethod
    def of_job(cls, world: World, settings: RunSettings) -> Run:
        """Internal: the run of a job. Outside of a `with` block it writes nothing but checkpoints, to `run.dir`."""
        run = cls()
        run._is_script = False
        run._join(world, settings)
        run._use(RunDir(Path(settings.run.dir)))
        return run

    # Set-up

    def track(self, **objects: Any) -> None:
        """Save these objects in every checkpoint. If the run resumes, load their saved state now.

        Every rank must call it, after `distribute`. Afterwards, change the objects in place: if you assign a new object
        to the variable, checkpoints keep the old object.

        Args:
            objects: each object under a name of your choice. An object has `state_dict()` and `load_state_dict()`, or
                is a random generator, a dict, a list, a tensor, or an array of NumPy or CuPy.

        Raises:
            ModelError: if an object cannot be saved or loaded.

        Example:
            model, optimizer = hpctrain.distribute(model, optimizer)
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=10)
            best = {"accuracy": 0.0}  # keep plain numbers in a dict
            run.track(model=model, optimizer=optimizer, scheduler=scheduler, best=best)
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
        """Whether a resumed script has skipped a finished loop, and has not yet reached the place of its checkpoint.

        A resumed script skips its finished loops, such as the first folds of a cross-validation. The code between these
        loops runs again, with the tracked objects as each loop had left them. Use this to skip such code if it is slow,
        or if it appends to a file. `run.log` does that check itself. A script needs the check if its models are too
        large to be kept for each loop: see docs/own_loop.md.

        Example:
            scores = []
            run.track(scores=scores)
            for fold in range(3):
                for epoch in run.epochs(2):
                    ...  # train this fold
                if not run.is_catching_up:
                    scores.append(loss_fn(model(x), y).item())
        """
        if self._loop is None:
            return False
        self._loop.arrival.is_asked = True
        return self._loop.arrival.is_catching_up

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
        """Make a loader that gives each rank its part of every global batch.

        It replaces torch's DataLoader and DistributedSampler. A global batch is the samples of one step, on all ranks
        together. The global batches are the same on any number of ranks, and a resumed run goes on with the batch after
        its checkpoint. Every rank must call it, with the whole data set.

        If a batch has no sample for this rank, the rank gets a filler: a copy of another rank's sample. `run.mean`,
        `run.sum` and `forward_backward` ignore fillers.

        A dict of NumPy or CuPy arrays, such as `{"x": x, "y": y}`, is a table, with a row for each sample. Its batches
        are arrays of the same library. A rank without samples gets arrays with 0 rows, and no filler. Besides
        `batch_size`, a table takes only `shuffle`, `drop_last` and `cost`. A tuple of arrays or of torch tensors
        is also a table, unless each array could be one sample: see docs/reference/scripts.md. The batches of a data set
        that is not a table are tensors, or arrays if torch is not installed.

        Args:
            dataset: a Dataset or an IterableDataset of torch, or a table.
            batch_size: the number of samples in a batch, of all ranks together.
            shuffle: whether each epoch has a new order. Default: True, unless you pass a sampler. An IterableDataset
                always keeps its own order.
            sampler: the sampler that one process would use: see docs/samplers.md.
            batch_sampler: the batch sampler that one process would use. Omit `batch_size` with it.
            cost: a number for each sample, such as its length. Each batch is then divided so that the replicas have
                about the same total cost. A replica is one copy of the model, usually on one rank.
            collate_fn: a function that makes a batch from a list of samples, as in DataLoader.
            drop_last: whether to leave out a last batch that has fewer than `batch_size` samples.
            divided: True if your IterableDataset divides the data itself, so that each replica reads different samples:
                see `stream_part`. The batches then depend on the numbers of replicas and workers.
            options: these arguments of DataLoader: `num_workers`, `pin_memory`, `prefetch_factor`,
                `persistent_workers`, `timeout`, `multiprocessing_context` and `worker_init_fn`.

        Returns:
            A `RunLoader`. Loop over it once in each epoch.

        Example:
            loader = run.loader(dataset, batch_size=16)
            for x, y in loader:
                print(loader.index, len(x))  # 8 samples on each of 2 ranks

            table = {"inputs": np.ones((64, 4)), "targets": np.zeros(64)}
            for batch in run.loader(table, batch_size=16):
                print(batch["inputs"].shape)
        """
        script = self._of_script("loader")
        self.metric_objects.watch()
        options.update(shuffle=shuffle, sampler=sampler, batch_sampler=batch_sampler, cost=cost)
        return script.loader(dataset, batch_size, collate=collate_fn, drop_last=drop_last, divided=divided, **options)

    # Loops

    def epochs(self, number: int) -> Iterator[int]:
        """Loop over epochs, like `range(number)`. A resumed run begins at the epoch of its checkpoint.

        The loop ends early at the step limit `training.max_steps`, or after `run.stop()`. Every rank must run the loop.
        A script may have several such loops, but not one inside another.

        Args:
            number: the total number of epochs, including the epochs before a resume.

        Returns:
            An iterator over the numbers of the epochs, counted from 0.

        Example:
            loader = run.loader(dataset, batch_size=16)
            for epoch in run.epochs(3):
                for x, y in loader:
                    ...  # compute the loss, and update the weights
                    run.step()
        """
        loop = self._of_script("epochs").loop
        self.metric_objects.watch()
        return loop.draws.in_loop(f"epochs {loop.position.phase}", loop.epochs(number), loop.arrival)

    def steps(self, number: int) -> Iterator[int]:
        """Loop over steps, like `range(number)`. A resumed run begins at `run.num_steps`.

        Use it in place of `epochs` and `loader` if you draw the samples yourself. Call `run.step` once in each
        iteration. The loop ends early at the step limit `training.max_steps`, or after `run.stop()`. Every rank must
        run the loop.

        Args:
            number: the total number of steps, including the steps before a resume.

        Returns:
            An iterator over the numbers of the steps, counted from 0.

        Example:
            for step in run.steps(5):
                points = torch.rand(8, 4)  # each replica draws its own
                ...  # compute the loss, and update the weights
                run.step()
        """
        loop = self._of_script("steps").loop
        self.metric_objects.watch()
        return loop.draws.in_loop(f"steps {number}", loop.steps(number), loop.arrival)

    # Values of the global batch

    def mean(self, values: Any, weights: Any = None, *, loader: RunLoader | None = None) -> Any:
        """Compute the mean of `values` over the global batch. Every rank must call it, and gets the same result.

        Use it for the loss: `backward()` of the result gives the gradient of the mean over the global batch, also if
        ranks have different numbers of samples. Fillers do not count.

        Args:
            values: a value for each sample of this rank, such as a loss with `reduction="none"`. If they have more
                axes, all elements are averaged.
            weights: how much each sample counts, such as its number of real tokens. The result is then the sum of all
                values divided by the sum of all weights, or 0 if the weights add up to 0. The values are not multiplied
                by the weights, so for a weighted mean, pass `values * weights`.
            loader: the loader that the values come from. It is needed only if the loop uses several loaders at once, as
                with `zip`.

        Returns:
            A tensor with one number. In a loop without torch, NumPy values give a NumPy scalar, and CuPy values give a
            CuPy array. A loop counts as without torch if the run has made a loader of a table, or if torch is not
            installed. The same rule holds for `sum` and `gather`.

        Raises:
            ModelError: if `values` is a single number without `weights`, or if a weight is negative or not finite.

        Example:
            model, optimizer = hpctrain.distribute(model, optimizer)
            for x, y in run.loader(dataset, batch_size=16):
                losses = torch.nn.functional.cross_entropy(model(x), y, reduction="none")
                optimizer.zero_grad()
                run.mean(losses).backward()
                optimizer.step()
        """
        return (self._script or self._of_script("mean")).mean(values, weights, loader)

    def sum(self, values: Any, *, loader: RunLoader | None = None) -> Any:
        """Add up `values` over the samples of the global batch. Every rank must call it, and gets the same result.

        Use it for counts and errors in a validation. Fillers do not count.

        Args:
            values: the values of this rank, with the samples on the first axis.
            loader: the loader that the values come from. It is needed only if the loop uses several loaders at once, as
                with `zip`.

        Returns:
            The sum over the first axis, as 64-bit numbers and without a gradient.

        Example:
            correct = 0
            with torch.no_grad():
                for x, y in run.loader(dataset, batch_size=16, shuffle=False):
                    correct += run.sum(model(x).argmax(1) == y)
            run.log(accuracy=correct / len(dataset))
        """
        return self._of_script("sum").sum(values, loader)

    def gather(self, values: Any, *, loader: RunLoader | None = None) -> Any:
        """Collect `values` of the whole global batch on every rank. Every rank must call it.

        A loss that you compute from the result, such as a contrastive loss, has the same gradient as in one process.
        Every rank must then call `backward()` on that loss.

        Args:
            values: the values of this rank, with the samples on the first axis.
            loader: the loader that the values come from. It is needed only if the loop uses several loaders at once, as
                with `zip`.

        Returns:
            The values of all samples, in the order of the global batch, and without fillers. In a loop without a
            loader, replica `i` of `n` is taken to hold the rows `i::n` of the global batch.

        Raises:
            ModelError: if the values of the ranks differ in dtype, or in shape beyond the first axis. It is also raised
                if you call `gather` in a run with differential privacy, or inside `forward_backward`.

        Example:
            with torch.no_grad():
                for x, y in run.loader(dataset, batch_size=16, shuffle=False):
                    outputs, labels = run.gather(model(x)), run.gather(y)
                    assert outputs.shape == (16, 2)  # on any number of ranks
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
        """End a training step: log these numbers, and write a checkpoint if one is due.

        Every rank must call it, after `optimizer.step()`. If the run was asked to stop, for example by SIGUSR1, it
        saves a checkpoint and exits the script with code 75.

        Args:
            values: up to 60 single numbers by name, such as `loss=loss`. A tensor with one element counts as a number.
                Numbers that differ between ranks are averaged, weighted by the samples of each rank.

        Raises:
            ModelError: if a value is not a single number, or is called `seconds`, `samples_per_second` or `bytes_sent`,
                which the run measures itself.

        Example:
            model, optimizer = hpctrain.distribute(model, optimizer)
            run.track(model=model, optimizer=optimizer)
            for x, y in run.loader(dataset, batch_size=16):
                optimizer.zero_grad()
                losses = torch.nn.functional.cross_entropy(model(x), y, reduction="none")
                loss = run.mean(losses)
                loss.backward()
                optimizer.step()
                run.step(loss=loss)
        """
        if len(values) > MOST_VALUES:
            raise ModelError(f"run.step() got {len(values)} values, and takes {MOST_VALUES}: pass others to run.log()")
        loop = (self._script or self._of_script("step")).loop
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
        """Record results at the current step, such as the results of a validation.

        They go to the terminal, metrics.jsonl and the summary. The numbers of rank 0 are recorded, so the other ranks
        need not call it. If the ranks of your own loop pass different numbers, a warning follows at the next
        checkpoint, or at the end of the run.

        Args:
            values: single numbers by name. `loss` and `accuracy` are recorded as "test_loss" and "test_accuracy". Other
                names stay as they are.

        Example:
            with torch.no_grad():
                outputs = model(x)
            accuracy = (outputs.argmax(1) == y).float().mean()
            run.log(loss=loss_fn(outputs, y), accuracy=accuracy)
        """
        numbers = self._read("run.log()", values)
        if self._loop and self._loop.arrival.is_catching_up:
            return
        named = {f"test_{name}" if name in ("loss", "accuracy") else name: number for name, number in numbers.items()}
        if self._loop:
            if self.info is None:
                self.reports.begin(self._loop.info())
            self._loop.note_results(named)
            self._loop.checks.on_logged(numbers)
        epoch = self._loop.position.epoch if self._loop else self.epoch_of_step(self.num_steps)
        self.step_end.record_evaluation(named, epoch=epoch, samples=0, seconds=self.timer.restart())

    def save(self) -> None:
        """Ask for a checkpoint. The next `run.step` writes it, or the end of this epoch if that comes first.

        It is enough that one rank calls it.

        Example:
            for step in run.steps(5):
                if step == 2:
                    run.save()
                run.step()
        """
        self.wants_checkpoint = True

    def stop(self) -> None:
        """Ask to end the training early, for example for early stopping. The run then counts as completed.

        The loop ends after the next `run.step`, or at the end of this epoch if that comes first. It is enough that one
        rank calls it. Unlike after a stop signal, starting the script again does not train further.

        Example:
            for step in run.steps(1000):
                error = 1 / (step + 1)
                if error < 0.25:
                    run.stop()
                run.step(error=error)
        """
        self.wants_end = True

    def _of_script(self, caller: str) -> ScriptRun:
        if self._script is None:
            where = "inside `with hpctrain.Run(...) as run:`" if self._is_script else "in a script, not in a job"
            raise SettingsError(f"run.{caller}() only works {where}")
        return self._script


def _as_scalars(caller: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Raises ModelError for a value that is not one number, or a name that metrics.jsonl uses for something else."""
    numbers = {}
    for name, value in values.items():
        if name in _RESERVED:
            raise ModelError(f"{caller} got {name}=..., which the run measures itself: use another name")
        try:
            if isinstance(value, _TEXTS):
                raise TypeError
            numbers[name] = as_scalar(value)
        except (TypeError, ValueError, RuntimeError):
            shape = f" of shape {tuple(value.shape)}" if hasattr(value, "shape") else ""
            raise ModelError(
                f"{caller} got a {type(value).__name__}{shape} as {name}: pass one number, such as run.mean(values)"
            ) from None
    return {name: number for name, number in numbers.items() if name not in _RECORDED}
