"""The emulator's own rules: budgets and checks of other tests are worth only as much as these."""

import copy
import io

import pytest
import torch
from torch import nn

pytestmark = pytest.mark.emulated

WAITS = {
    "item": lambda x: x[0].item(),
    "bool": lambda x: bool(x[0]),
    "tolist": lambda x: x.tolist(),
    "equal": lambda x: torch.equal(x, x),
    "nonzero": lambda x: x.nonzero(),
    "mask": lambda x: x[x > 1],
    "assignment under a mask": lambda x: x.index_put_((x > 1,), x[0].clone()),
    "indices on the host": lambda x: x[torch.tensor([0, 1])],
    "bincount": lambda x: x.bincount(),
    "unique": lambda x: x.unique(),
    "repeat_interleave": lambda x: x.repeat_interleave(x),
    "new tensor": lambda x: torch.tensor(1.0, device=x.device),
    "from pageable memory": lambda x: torch.ones(4).to(x.device, non_blocking=True),
    "to pageable memory": lambda x: torch.ones(4).copy_(x, non_blocking=True),
    "blocking from pinned memory": lambda x: torch.ones(4).pin_memory().to(x.device),
    "device": lambda x: torch.cuda.synchronize(),
    "stream": lambda x: torch.cuda.current_stream().synchronize(),
    "event": lambda x: torch.cuda.current_stream().record_event().synchronize(),
}
NO_WAITS = {
    "scalar on the host": lambda x: x * torch.tensor(2),
    "indices": lambda x: x[x],
    "number under a mask": lambda x: x.__setitem__(x > 1, 0),
    "known size": lambda x: x.repeat_interleave(x, output_size=6),
    "from pinned memory": lambda x: torch.ones(4).pin_memory().to(x.device, non_blocking=True),
    "to pinned memory": lambda x: x.to("cpu", non_blocking=True),
    "query": lambda x: torch.cuda.current_stream().record_event().query(),
}


@pytest.mark.parametrize("name", [*WAITS, *NO_WAITS])
def test_waits_are_counted_with_their_line(emulator, device, name):
    values = torch.arange(4, device=device)
    with emulator.counted() as counted:
        (WAITS | NO_WAITS)[name](values)
    assert counted.host_waits == len(counted.waits) == (name in WAITS)
    assert all(f" {__file__}:" in line for line in counted.waits)


def test_bytes_are_counted_in_each_direction(emulator, device):
    with emulator.counted() as counted:
        torch.ones(10).to(device).clone()[:3].cpu()
    assert (counted.bytes_to_device, counted.bytes_to_host) == (40, 12)


def test_host_and_device_do_not_mix(device):
    values = torch.ones(3, device=device)
    with pytest.raises(TypeError, match="convert cuda"):
        values.numpy()
    with pytest.raises(RuntimeError, match="same device"):
        values + torch.ones(3)
    with pytest.raises(RuntimeError, match="same device"):
        torch.zeros(()).add_(values.sum())
    with pytest.raises(RuntimeError, match="device type for generator"):
        values.normal_(generator=torch.Generator())


def test_memory_is_aligned_undefined_and_counted(emulator, device):
    values = torch.empty(1000, device=device)
    assert values.data_ptr() % 512 == 0
    assert values.isnan().all()
    torch.cuda.reset_peak_memory_stats()
    values.untyped_storage().resize_(0)
    assert torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated() == 4096
    with pytest.raises(RuntimeError, match="illegal memory access"):
        values.sum()
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(torch.cuda.mem_get_info()[1], device=device)
    assert emulator.contexts() == {device.index}


def test_a_copy_to_pinned_memory_arrives_with_the_event(device):
    start, end = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
    start.record()
    copied = torch.ones(3, device=device).to("cpu", non_blocking=True)
    end.record()
    start.synchronize()
    assert copied.isnan().all()
    assert end.query()
    assert copied.tolist() == [1, 1, 1]
    assert start.elapsed_time(end) > 0


def test_pinned_memory_must_not_change_during_a_copy(device):
    (batch,) = torch.utils.data.DataLoader(torch.ones(4, 2), batch_size=4, pin_memory=True)
    batch.to(device, non_blocking=True)
    batch.zero_()
    with pytest.raises(RuntimeError, match="changed pinned memory"):
        torch.cuda.synchronize()


def test_streams_must_wait_for_each_other(device):
    values, side = torch.ones(4, device=device), torch.cuda.Stream()
    with torch.cuda.stream(side):
        with pytest.raises(RuntimeError, match="race between streams"):
            values.sum()
        side.wait_stream(torch.cuda.default_stream())
        assert values.sum().item() == 4


def test_the_device_has_its_own_generator(device):
    torch.manual_seed(3)
    on_host, on_device = torch.get_rng_state(), torch.cuda.get_rng_state()
    first, dropped = torch.rand(64, device=device), nn.functional.dropout(torch.ones(64, device=device))
    assert torch.equal(torch.get_rng_state(), on_host)
    assert not torch.equal(first.cpu(), torch.rand(64))
    assert torch.equal(first, torch.rand(64, device=device, generator=torch.Generator(device).manual_seed(3)))
    torch.cuda.set_rng_state(on_device)
    assert torch.equal(first, torch.rand(64, device=device))
    assert torch.equal(dropped, nn.functional.dropout(torch.ones(64, device=device)))


def test_tensors_are_saved_and_copied(device):
    values, file = torch.arange(4.0, device=device), io.BytesIO()
    torch.save(values, file)
    assert torch.equal(torch.load(io.BytesIO(file.getvalue())), values)
    assert torch.equal(copy.deepcopy(values), values)


LAYERS = {
    "convolution": lambda: nn.Sequential(nn.Conv1d(4, 4, 3), nn.BatchNorm1d(4), nn.GroupNorm(2, 4), nn.MaxPool1d(2)),
    "transformer": lambda: nn.Sequential(nn.TransformerEncoderLayer(8, 2, 16, dropout=0), nn.RMSNorm(8)),
    "lstm": lambda: nn.LSTM(8, 4),
    "gru": lambda: nn.GRU(8, 4),
}


@pytest.mark.parametrize("name", LAYERS)
def test_a_step_equals_that_of_the_cpu_and_has_no_wait(emulator, device, name):
    def step(model, inputs):
        model(inputs)[0].sin().sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        torch.optim.AdamW(model.parameters(), fused=True).step()

    reference, inputs = LAYERS[name]().double(), torch.randn(3, 4, 8).double()
    model, moved = copy.deepcopy(reference).to(device), inputs.to(device)
    step(reference, inputs)
    with emulator.counted() as counted:
        step(model, moved)
    assert not counted.waits
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), check_device=False)
