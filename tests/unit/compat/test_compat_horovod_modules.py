"""Scripts import from the modules of `horovod.torch` by their names."""

import subprocess
import sys
from importlib import import_module

import pytest

import hpctrain.compat.horovod as hvd

HERE = hvd.__name__


def test_names_of_modules() -> None:
    sampler = import_module(f"{HERE}.elastic.sampler").ElasticSampler
    assert sampler is import_module(f"{HERE}.elastic").ElasticSampler is hvd.elastic.ElasticSampler
    assert import_module(f"{HERE}.mpi_ops").Sum is hvd.Sum
    with pytest.raises(AttributeError, match=r"write hvd\.elastic\.TorchState"):
        hvd.elastic.State  # noqa: B018


def test_torch_is_imported_when_it_is_used() -> None:
    """Not when a library looks for the files of all modules."""
    script = f"import {HERE}, inspect, sys; inspect.getmodule(compile); print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert HERE in imported
    assert "torch" not in imported
