"""8-bit samples reach a GPU as bytes, and train as the same numbers do that are stored in 16 bits."""

import numpy as np
import pytest
from gpu_jobs import train
from libraries import is_emulated

from hpctrain.data.stored_inputs import ByteTransform, StoredInputs
from hpctrain.data.transform import Transform

pytestmark = pytest.mark.gpu

IMAGES = np.random.default_rng(0).integers(0, 256, (80, 3, 32, 32), np.uint8)
JOB = "data.source=npy training.batch_size=16 training.epochs=2 training.accumulate=2 run.checks=false"
MODELS = {
    "built-in": "model.kind=mlp model.hidden=[4]",
    "16 bits": "model.kind=mlp model.hidden=[4] training.precision=bf16_mixed",
    "factory": "model.factory=test_gpu_bytes:linear",
}


def linear(input_shape, num_outputs):
    from torch import nn

    return nn.Sequential(nn.Flatten(), nn.Linear(int(np.prod(input_shape)), num_outputs))


def trained_on(group, folder, dtype, settings):
    data = folder / dtype
    data.mkdir()
    np.save(data / "x.npy", IMAGES.astype(dtype))
    np.save(data / "y.npy", np.arange(len(IMAGES)) % 3)
    return train(group, data / "run", f"{JOB} data.path={data} {settings}")


@pytest.mark.parametrize("data", ["data.normalize=standard", "data.normalize=none data.scale=255"])
@pytest.mark.parametrize("model", MODELS)
def test_torch(torch_library, group, tmp_path, model, data):
    results, sent = {}, {}
    for dtype in ("uint8", "uint16"):
        before = bytes_to_device()
        results[dtype] = trained_on(group, tmp_path, dtype, f"{MODELS[model]} {data}")
        sent[dtype] = bytes_to_device() - before
    assert results["uint8"] == results["uint16"]
    if is_emulated():  # in each of 2 epochs, a number takes 1 byte and not 4; mean and deviation are sent once
        assert 0 <= 2 * 3 * IMAGES.size - (sent["uint16"] - sent["uint8"]) <= 2 * 2 * 8 * IMAGES[0].size


def test_a_batch_needs_at_most_a_quarter_more_memory_than_its_floats(torch_library):
    from hpctrain.train.engines.torch_batch_buffers import input_tensor

    cuda, stored = torch_library.torch.cuda, np.tile(IMAGES, (10, 1, 1, 1))
    transform = Transform(
        stored.shape[1:], np.dtype(np.float32), None, np.full((3, 1, 1), 120.1), np.full((3, 1, 1), 60.3)
    )
    cuda.reset_peak_memory_stats()
    before = cuda.memory_allocated()
    inputs = input_tensor(
        StoredInputs(stored, ByteTransform(transform, stored.dtype)), torch_library.torch.device("cuda")
    )
    assert cuda.max_memory_allocated() - before < 1.25 * inputs.nbytes + 2**21
    np.testing.assert_array_equal(inputs.cpu().numpy(), transform(stored), strict=True)


def test_cupy(cupy_library, group, tmp_path):
    settings = f"{MODELS['built-in']} model.engine=cupy"
    assert trained_on(group, tmp_path, "uint8", settings) == trained_on(group, tmp_path, "uint16", settings)


def bytes_to_device():
    if not is_emulated():
        return 0
    import cuda_emulator

    return cuda_emulator.counts()["bytes_to_device"]
