"""Complex weights, buffers and inputs keep their imaginary parts in every dtype of a job."""

import pytest
import torch
from safetensors.torch import load_file

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.torch_support.torch_dtypes import cast_module

pytestmark = [pytest.mark.most_ranks(2), pytest.mark.filterwarnings("error:Casting complex")]
SIGNALS = torch.randn(16, 8, generator=torch.Generator().manual_seed(0))


class Filter(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.gain = torch.nn.Parameter(torch.full((5,), 0.1 + 0.1j))
        self.bias = torch.nn.Parameter(torch.zeros(()))
        self.register_buffer("turn", torch.tensor(1j))

    def forward(self, spectrum):
        assert spectrum.dtype == self.gain.dtype == self.turn.dtype
        return torch.fft.irfft(spectrum * self.gain * self.turn) + self.bias


class Shift(hpctrain.Task):
    def model(self):
        return Filter()

    def datasets(self):
        return (torch.utils.data.TensorDataset(torch.fft.rfft(SIGNALS), SIGNALS.roll(1, 1)),) * 2

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().mean(1)


@pytest.mark.parametrize(("optimizer", "rate"), [("sgd", 0.8), ("adam", 0.2)])  # their checkpoints differ in kind
def test_float64_widens_them_from_training_to_export(group, folder, capsys, optimizer, rate):
    settings = ["training.dtype=float64", f"optimizer.name={optimizer}", f"optimizer.lr={rate}", "run.curves=false"]
    settings += ["training.batch_size=16", f"run.dir={folder / 'run'}", "run.resume=auto", "run.progress=lines"]
    for steps in 15, 30:
        result = hpctrain.fit(Shift(), *settings, f"training.max_steps={steps}", "training.evaluate_every=15")
        trained = hpctrain.state_dict(result.model)["model"]
        hpctrain.close(result.model)
    assert result.summary["final"]["test_loss"] < 0.1
    assert trained["gain"].dtype == trained["turn"].dtype == torch.complex128
    assert "share the memory" not in capsys.readouterr().out
    torch.testing.assert_close(hpctrain.load_model(result.dir, task=Shift()).module.state_dict(), trained)
    if group.rank == 0:
        assert checkpoint_command(["export", str(result.dir), str(folder / "out.safetensors")]) == 0
        assert "rounded to complex64" in capsys.readouterr().out
        assert load_file(folder / "out.safetensors")["gain"].equal(trained["gain"].to(torch.complex64))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_fewer_bits_keep_imaginary_parts(dtype):
    module = cast_module(Filter(), dtype)
    assert (module.bias.dtype, module.turn.item()) == (dtype, 1j)
    assert module.gain.equal(Filter().gain)
