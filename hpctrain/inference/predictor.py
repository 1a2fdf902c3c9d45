"""`Predictor`: computes the missing samples in rounds. In each, every replica writes one part."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hpctrain.data.batch import Batch
from hpctrain.data.sources.marks import Replaced
from hpctrain.errors import InputError
from hpctrain.inference.columns import as_arrow
from hpctrain.inference.inputs import PredictionInputs
from hpctrain.train.evaluation import compute_outputs
from hpctrain.train.job_task import TaskOnRank

if TYPE_CHECKING:
    from hpctrain.inference.pyarrow_part_writer import PartWriter
    from hpctrain.inference.torch_embeddings import LayerTap

# These bound the memory of a part.
_MOST_ROWS, _MOST_BYTES = 2**16, 2**25
# A kill loses a round, and a stop waits for one. Rounds grow with the time that a job has run, to keep files few.
_SHORTEST_SECONDS, _LONGEST_SECONDS, _SHARE_OF_TIME = 3.0, 60.0, 0.05


class Predictor:
    """All ranks create one, and call `run_round` while samples are missing."""

    def __init__(
        self,
        part: TaskOnRank,
        inputs: PredictionInputs,
        missing: Sequence[range],
        batch_size: int,
        kept: Sequence[str],
        tap: LayerTap | None,
    ) -> None:
        self._part = part
        self._inputs = inputs
        self._missing = deque(missing)
        self._batch_size = self._part_rows = batch_size
        self._kept = kept
        self._tap = tap
        plan = self._plan = part.synchronizer.plan
        self._replica, self._num_replicas = plan.part_of_batch(plan.axes["data"])
        self._replica_comm = plan.world.comm.split(self._replica)
        self._began = time.monotonic()

    @property
    def num_done(self) -> int:
        """The number of samples that are written, with those of earlier starts."""
        return len(self._inputs) - sum(map(len, self._missing))

    def count_incomplete(self) -> int:
        """The samples of this start that had missing values. All ranks."""
        of_replica = self._inputs.num_incomplete if self._replica_comm.rank == 0 else 0  # its ranks read the same rows
        return sum(self._plan.world.comm.gather_objects(of_replica))

    def count_replaced(self) -> Replaced:
        """The cells of this start that were not read as they are written. All ranks."""
        of_replica = self._inputs.replaced if self._replica_comm.rank == 0 else Replaced()
        return sum(self._plan.world.comm.gather_objects(of_replica), Replaced())

    def run_round(self, writer: PartWriter, show: Callable[[int], None]) -> None:
        """`show` gets an estimate of `num_done` after each batch."""
        began = time.monotonic()
        num_before = self.num_done
        ranges = self._next_ranges()
        rows = ranges[self._replica]
        num_samples = sum(map(len, ranges))
        num_passes = max(len(others[:: self._batch_size]) for others in ranges)
        pieces = []
        for number, batch in enumerate(self._batches(rows, num_passes), 1):
            pieces += self._compute(batch)
            show(num_before + num_samples * number // num_passes)
        if self._replica_comm.size > 1:  # the outputs are on the last stage, or divided over the domain
            pieces = [piece for of_rank in self._replica_comm.gather_objects(pieces) for piece in of_rank]
        table = self._table(rows, pieces, writer.schema) if rows and self._replica_comm.rank == 0 else None
        writer.write(rows, table)
        self._adapt(len(rows), 0 if table is None else table.nbytes, time.monotonic() - began)

    def _next_ranges(self) -> list[range]:
        """Take the rows of each replica. They are whole batches, so that results do not depend on the timing."""
        num_batches = -(-sum(map(len, self._missing)) // (self._batch_size * self._num_replicas))
        length = min(self._part_rows, num_batches * self._batch_size)
        ranges = []
        for _ in range(self._num_replicas):
            gap = self._missing.popleft() if self._missing else range(0)
            ranges.append(gap[:length])
            if gap[length:]:
                self._missing.appendleft(gap[length:])
        return ranges

    def _batches(self, rows: range, num_passes: int) -> Iterator[Batch]:
        if rows:
            yield from self._inputs.batches(rows, self._batch_size, self._part.domain)
        if self._plan.passes_are_collective:
            for _ in range(len(rows[:: self._batch_size]), num_passes):
                yield from self._inputs.batches(range(0), self._batch_size, self._part.domain)

    def _compute(self, batch: Batch) -> list[Any]:
        import pyarrow as pa

        if self._tap:
            self._tap.clear()
        pieces = []
        for computed in compute_outputs(self._part.engine, self._plan, batch):
            columns = {**self._inputs.predictions(computed)}
            if self._tap:
                columns["embedding"] = self._tap.take(len(computed.ids))
            if "index" in columns:
                raise InputError('the predictions have a column "index", which is that of the samples: rename it')
            columns = {"index": computed.ids, **columns}
            pieces.append(pa.table({name: as_arrow(name, column) for name, column in columns.items()}))
        return pieces

    def _table(self, rows: range, pieces: Sequence[Any], schema: Any) -> Any:
        """`schema`: that of the parts so far."""
        import pyarrow as pa

        from hpctrain.inference.pyarrow_dates import as_dates
        from hpctrain.inference.pyarrow_schema import join_tables

        table = join_tables(pieces)
        if self._replica_comm.size > 1:
            table = table.sort_by("index")
        assert len(table) == len(rows), "exactly one rank has each sample"
        if metadata := self._inputs.prediction_metadata:
            place = table.schema.get_field_index("prediction")
            table = table.set_column(place, table.field(place).with_metadata(metadata), table[place])
        copies: list[tuple[str, Any, Mapping[str, str]]] = [
            (name, column, {}) for name, column in self._inputs.origin(rows).items()
        ]
        for name, column in self._inputs.kept(rows, self._kept).items():
            copies.append((name, column, self._inputs.kept_metadata(name)))
        for name, column, metadata in copies:
            while name in table.column_names:
                name = f"input_{name}"
            # Predictions that an earlier release has begun have their times as numbers.
            takes_dates = name not in schema.names or pa.types.is_timestamp(schema.field(name).type)
            if takes_dates and (dates := as_dates(name, column, metadata)) is not None:
                column, metadata = dates, {}
            table = table.append_column(pa.field(name, column.type, metadata=metadata or None), column)
        return join_tables([table])

    def _adapt(self, num_rows: int, num_bytes: int, seconds: float) -> None:
        """Agree on the rows of the next parts."""
        wanted_seconds = min(
            max(_SHARE_OF_TIME * (time.monotonic() - self._began), _SHORTEST_SECONDS), _LONGEST_SECONDS
        )
        wanted_rows = _MOST_ROWS
        if num_bytes:
            wanted_rows = min(wanted_rows, int(num_rows * min(wanted_seconds / seconds, _MOST_BYTES / num_bytes)))
        num_batches = min(self._plan.world.comm.gather_objects(wanted_rows)) // self._batch_size
        self._part_rows = max(num_batches, 1) * self._batch_size
