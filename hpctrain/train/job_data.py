"""Opens the data of a job on all ranks, in the form that its model trains on."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Self

from hpctrain.base.formatting import size
from hpctrain.checkpoint.export import predicts_standard_targets
from hpctrain.collectives.group import Group
from hpctrain.comm.object_tree import reduce_objects, shift_objects
from hpctrain.comm.solo import Solo
from hpctrain.data.open import OpenedData, open_data
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.share import LoadRows, read_rows
from hpctrain.data.sources.encrypted import share_data_keys
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import DataError, StoreUnavailableError
from hpctrain.job.settings import Data, Job, Training
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.rank_group import ALONE, RankGroup
from hpctrain.train.free_memory import Room
from hpctrain.train.node_samples import NodeSamples
from hpctrain.train.node_storage import NodeStorage

if TYPE_CHECKING:
    from hpctrain.services.stage.staged import StagedCopies

_BYTES_FOR_WORKER = 2**30  # of addresses, of which a thread's stack, heap and samples take about a sixth


@dataclass(frozen=True)
class JobData:
    """The data of a job before they are opened.

    Attributes:
        settings, training: the sections of the settings.
        predicts, sees_images, draws: see the properties of `Job`.
        saved: the preparation of the weights that the job starts from.
        keeps_test_reader: see `OpenedData`.
        standardizes_values: see `open_data`.
        storage, load: see `open_data`; `open` sets them.
        has_gpu: whether this rank will compute on one.
        takes_ids: see `open_data`.
    """

    settings: Data
    training: Training
    predicts: str
    sees_images: bool
    draws: bool
    saved: SavedPreparation | None = None
    keeps_test_reader: bool = False
    standardizes_values: bool = False
    storage: NodeStorage | None = None
    load: LoadRows = read_rows
    has_gpu: Callable[[], bool] = lambda: False
    takes_ids: Callable[[tuple[int, ...], int], bool] = lambda sample_shape, num_outputs: False

    @classmethod
    def of(
        cls,
        job: Job,
        saved: SavedPreparation | None = None,
        *,
        keeps_test_reader: bool = False,
        is_resumed: bool = False,
    ) -> Self:
        """The data of this job. `is_resumed`: also from a checkpoint that has no preparation."""
        # A user's model may expect the targets as they are, as one that ends in a sigmoid does. So may a user's loss.
        standardizes = not (job.has_own_model or job.has_own_loss) and bool(job.data.path)
        if saved is None and is_resumed:
            standardizes = False
        elif saved is None:
            if job.training.initial_weights:
                standardizes = predicts_standard_targets(Path(job.training.initial_weights))
        elif not len(saved.arrays["classes"]):  # the weights of a classifier have learned no values
            standardizes = saved.has_standard_targets
        standardizes = standardizes and job.may_be_regression and not job.privacy.is_on
        facts = job.predicts, job.sees_images, job.draws
        return cls(job.data, job.training, *facts, saved, keeps_test_reader, standardizes)

    def open(self, world: Group, mesh: Mesh, staged: StagedCopies | None, retries: Retries) -> OpenedData:
        """All ranks. Those of a replica get the same samples. Reads from copies if there are some."""
        at = mesh.coordinates(world.rank)
        place = 0  # rank within a replica
        for axis in ("pipeline", "tensor", "domain"):
            place = place * mesh.axes[axis] + at[axis]
        number = at["data"] * mesh.axes["experts"] + at["experts"]  # of the replica
        num_replicas = mesh.axes["data"] * mesh.axes["experts"]  # a split takes MPI several round trips
        replicas = world.comm.split(place, number) if num_replicas > 1 else Solo()
        same_replica = world.comm.split(number, place) if num_replicas < world.size else Solo()
        everyone = world.comm.split(0)  # for messages of its own
        readers, everybody, replica = (
            RankGroup(
                comm.rank, comm.size, comm.gather_objects, partial(reduce_objects, comm), partial(shift_objects, comm)
            )
            for comm in (replicas, everyone, same_replica)
        )
        room = Room.here(world.local_size)
        node = NodeSamples(world, has_split_replicas=replica.size > 1)
        settings = self.settings
        if settings.workers > max(room.process_bytes / _BYTES_FOR_WORKER, 1):
            settings = settings.model_copy(update={"workers": int(room.process_bytes // _BYTES_FOR_WORKER)})
            node.notes.append(
                f"data.workers is lowered to {settings.workers}, "
                f"since ulimit -v leaves a rank only {size(room.process_bytes)}"
            )
        on_nodes = replace(self, settings=settings, storage=NodeStorage(world, settings.decoded_copy), load=node.load)
        try:
            with retries.in_use():
                share_data_keys((self.settings.path, self.settings.test_path), everybody)
                data = everybody.each(lambda: on_nodes._open_staged(staged, readers, everybody, replica, room))
                data = node.keep_from_start(data)
        except StoreUnavailableError as error:
            error.is_everywhere = True
            raise
        replicas.close()
        everyone.close()
        same_replica.close()
        return data

    def open_alone(self) -> OpenedData:
        """As one process reads them, without a decoded copy: this may be a login node."""
        settings = self.settings.model_copy(update={"decoded_copy": "none"})
        return self._as_learned(self._open(settings, ALONE, ALONE, ALONE, Room.here(1)))

    def _open_staged(
        self, staged: StagedCopies | None, ranks: RankGroup, world: RankGroup, replica: RankGroup, room: Room
    ) -> OpenedData:
        """Messages name the original files."""
        if staged is None:
            return self._as_learned(self._open(self.settings, ranks, world, replica, room))
        try:
            data = self._as_learned(self._open(staged.data(self.settings), ranks, world, replica, room))
        except DataError as error:
            raise DataError(staged.original(str(error))) from error
        summary, report = staged.original(data.summary), tuple(map(staged.original, data.report))
        where_in_copy = data.where
        return replace(data, summary=summary, report=report, where=lambda row: staged.original(where_in_copy(row)))

    def _open(self, settings: Data, ranks: RankGroup, world: RankGroup, replica: RankGroup, room: Room) -> OpenedData:
        """For reproducible training each rank has all samples, because means over ranks are rounded differently."""
        open_as = partial(
            open_data,
            dtype=self.training.dtype,
            predicts=self.predicts,
            has_own_loss=":" in self.training.loss,
            standardizes_values=self.standardizes_values,
            needs_classes=self._needs_classes,
            for_images=self.sees_images,
            free_bytes=room.rank_bytes,
            world=world,
            replica=world if self.training.reproducible else replica,
            saved=self.saved,
            keeps_test_reader=self.keeps_test_reader,
            storage=self.storage,
            load=self.load,
            takes_ids=self.takes_ids,
            is_for_gpu=lambda: self.predicts != "inputs" and not self.draws and self.has_gpu(),  # see `_as_learned`
        )
        if not self.training.reproducible:
            return open_as(
                settings, rank=ranks.rank, size=ranks.size, gather=ranks.gather, reduce=ranks.reduce, shift=ranks.shift
            )
        everything = settings.model_copy(update={"partition": "batch"})
        data = ranks.each(lambda: open_as(everything, rank=0, size=1, gather=lambda value: [value]))
        for rank, summary in enumerate(ranks.gather(data.summary)):
            if summary != data.summary:
                raise DataError(
                    f"all ranks must open the same data, but rank 0 has {data.summary}, and rank {rank} has {summary}"
                )
        return data

    @property
    def _needs_classes(self) -> bool:
        """Whether other settings than the loss rule out a regression, or the shape of given weights will."""
        training = self.training
        has_given_weights = bool(training.initial_weights) and self.saved is None
        has_class_metrics = bool({*training.metrics} - {"mae", "r2"})
        is_weighted = bool(training.class_weights or training.label_smoothing)
        return self.draws or has_given_weights or has_class_metrics or is_weighted

    def _as_learned(self, data: OpenedData) -> OpenedData:
        """An autoencoder uses only the inputs, a gan inputs and classes as one."""
        if self.predicts == "inputs":
            return replace(data, train=data.train.to_reconstruct(), test=data.test and data.test.to_reconstruct())
        if self.draws:
            return replace(data, train=data.train.with_classes(), test=data.test and data.test.with_classes())
        return data
