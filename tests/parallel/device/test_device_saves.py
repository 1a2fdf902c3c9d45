"""What saves and resumes ask of a GPU."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401

import hpctrain
from hpctrain.arrays.gpu import not_pinned
from hpctrain.arrays.torch_arrays import TorchCopies
from hpctrain.checkpoint import snapshot, staging
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.reader import read
from hpctrain.comm.solo import Solo
from hpctrain.job.settings import Checkpoint
from hpctrain.parallel.state import Segment, shards
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver

pytestmark = [pytest.mark.on_gpu, pytest.mark.most_ranks(2)]


@pytest.mark.parametrize("can_pin", [True, False])
@pytest.mark.parametrize(("way", "most_waits"), [("blocking", 6), ("background", 1), ("memory", 6)])
def test_each_byte_is_copied_once_with_few_waits(
    emulator, group, device, folder, monkeypatch, way, most_waits, can_pin
):
    def counted_pin(copies, memory):
        pinned.append(memory.nbytes)
        if not can_pin:
            raise not_pinned(memory.nbytes, 0, "no memory")
        return pin(copies, memory)

    folder = folder / str(group.rank)
    pinned, pin = [], TorchCopies.pin
    monkeypatch.setattr(TorchCopies, "pin", counted_pin)
    monkeypatch.setattr(staging, "ROUND_BYTES", 2**16)  # about a quarter of the state
    monkeypatch.setattr(snapshot, "FILE_BYTES", 2**16)
    tensors = [torch.randn(30, 33, device=device) for _ in range(50)]
    tensors += [torch.randn(5000, 2, device=device).T, tensors[0].bfloat16(), tensors[0].sum(), tensors[0][:0]]
    segments = [Segment(f"model/{number}", tuple(tensor.shape), 0, tensor) for number, tensor in enumerate(tensors)]
    taken = snapshot.take_snapshot(Solo(), shards(Solo(), segments))
    saver = CheckpointSaver(Checkpoint(background=way == "background"), Folder(folder), Solo())
    memory = NodeSnapshots(folder / "in" / "memory", Solo(), [0])
    save = memory.save if way == "memory" else saver.save_periodic
    for step in (1, 2):
        expected = [tensor.float().cpu().numpy() for tensor in tensors]
        with emulator.counted() as counts:
            save(step, {}, (one for one in [taken]))
        for tensor in tensors:
            tensor.add_(1)
        saver.wait()
    saved = memory.newest(0, pytest.fail)[0] if way == "memory" else read(folder / "step-00000002", Solo())
    for segment, values in zip(segments, expected, strict=True):
        np.testing.assert_array_equal(saved.read(segment.name), values)
    assert pinned == [taken.buffer_bytes if way == "background" else 2**17]
    assert counts.bytes_to_host == taken.num_bytes
    assert (counts.host_waits <= most_waits) == can_pin


def test_a_resume_notices_an_edit_without_bringing_the_state_to_the_host(emulator, device, folder):
    def train(epochs, edit=lambda weight: None):
        with hpctrain.Run("script", "run.curves=false", "run.progress=none", dir=folder) as run:
            model = torch.nn.Linear(1024, 1024).to(device)
            model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=run.world)
            with emulator.counted() as counts:
                run.track(model=model, optimizer=optimizer)
                edit(model.weight.data)
                loop = run.epochs(epochs)
                next(loop)
            first = model.weight.detach().clone()
            model(torch.ones(2, 1024, device=device)).sum().backward()
            optimizer.step()
            run.step()
            assert [*loop] == []
            last = model.weight.detach().clone()
        hpctrain.close(model)
        return first, last, counts

    _, saved, _ = train(1)
    loaded, _, counts = train(2, lambda weight: weight[77, 5].neg_())
    assert torch.equal(loaded, saved)
    assert counts.bytes_to_host < saved.nbytes / 10
