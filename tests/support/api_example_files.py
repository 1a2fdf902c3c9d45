"""Writes the files that some examples of the page "Python API" read, into the current folder."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from hpctrain.__main__ import main as hpctrain_command


def _command(line: str) -> None:
    try:
        code = hpctrain_command(line.split())
    except SystemExit as end:
        code = end.code
    assert not code, line


def _job() -> None:
    features = np.random.default_rng(0).normal(size=(64, 4))
    np.savez("data.npz", x=features, y=(features[:, 0] > 0).astype(int))
    Path("job.toml").write_text('[data]\nsource = "npy"\npath = "data.npz"\n\n[model]\nkind = "mlp"\n')


def _weights() -> None:
    from safetensors.torch import save_model

    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 5))
    save_model(model, "model.safetensors")


def _signature() -> None:
    _command("signature keygen lab.key")
    _command("signature sign model.safetensors --key lab.key")


def _encrypted_folder() -> None:
    Path("rain.csv").write_text("day,rain\n1,0.5\n")
    _command("key new data.key")
    _command("encrypt rain.csv secret --key-file data.key")


def _fields() -> None:
    from support.fields import weather

    weather().to_netcdf("fields.nc")


# An example that names a file in quotes gets that file.
WRITERS: dict[str, Callable[[], None]] = {
    "job.toml": _job,
    "model.safetensors": _weights,
    "lab.key.pub": _signature,
    "secret": _encrypted_folder,
    "fields.nc": _fields,
}


def write_files_for(code: str) -> None:
    for name, write in WRITERS.items():
        if f'"{name}"' in code:
            write()
