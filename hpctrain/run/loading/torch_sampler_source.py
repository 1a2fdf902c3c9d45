"""`SamplerSource`: reads each replica's part of the batches that a user's sampler chooses."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import tee
from typing import Any

from hpctrain.run.loading.batch_source import LoadedBatch, Replica
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.loading.torch_reader import SampleReader
from hpctrain.run.loading.torch_sampler_passes import DrawnBatch, SamplerPasses

_EPOCHS_IN_KEY = 2**24  # the higher bits of the key of a pass count passes and loops


@dataclass(eq=False)
class SamplerSource:
    """Implements `BatchSource`. `sampler` and `batch_sampler` are what a DataLoader has by these names."""

    reader: SampleReader
    passes: SamplerPasses
    description: str
    costs: SampleCosts | None
    sampler: Any
    batch_sampler: Any

    @property
    def length(self) -> int | None:
        """See `BatchSource`. A pass ends with the sampler, whatever this says."""
        return self.passes.length

    @property
    def ended(self) -> Any:
        """The state for the next pass. It is taken at the save, since the script may change the sampler until then."""
        return self.passes.state_dict

    @ended.setter
    def ended(self, state: Any) -> None:
        if callable(state) or (state and "begin" in state):  # that of a batch: the sampler is there already
            return
        self.passes.keep_in_checkpoints()
        if state:
            self.passes.load_state_dict(state)

    def batches(self, epoch: int, replica: Replica, start: int, state: Any) -> Generator[LoadedBatch]:
        """See `BatchSource`. Raises DataError."""

        def divide(batch: DrawnBatch) -> tuple[SampleRequest, DrawnBatch, Sequence[int]]:
            places = replica.part(range(len(batch.indices)))
            if self.costs:
                places = self.costs.places(range(len(batch.indices)), replica.number, replica.count, batch.indices)
            ids, indices = batch.at(places or [0])
            return SampleRequest([ids], epoch, indices), batch, places

        with closing(self.passes.batches(epoch, epoch % _EPOCHS_IN_KEY, start, state)) as drawn:
            ahead, current = tee(map(divide, drawn))  # workers read ahead
            results = self.reader.read((request for request, _, _ in ahead), (epoch, start, replica.number))
            for (_, batch, places), (data,) in zip(current, results, strict=True):
                size = len(batch.indices)
                by_cost = places if self.costs else None
                yield LoadedBatch(data, len(places), size, batch.is_last, batch.state, by_cost, batch.checksum)
