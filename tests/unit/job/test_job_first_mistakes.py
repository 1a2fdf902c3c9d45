"""What people type on their first day gets the command that they meant."""

import re

import pytest

from hpctrain import SettingsError, load_job
from hpctrain.job.command_line import parse


@pytest.mark.parametrize(
    ("name", "content", "advice"),
    [
        ("data.csv", b"a,b\n1,2\n", "data.source=csv data.path="),
        ("data.npz", b"PK\x03\x04\x00\x00\xff\xfe\x00", "data.source=npy data.path="),
        ("job.yaml", b"training:\n  epochs: 3\n", "hpctrain new job digits_cnn"),
        ("train.py", b"import torch\n", "mpirun -n 2 python"),
    ],
)
def test_a_file_of_another_kind(tmp_path, name, content, advice):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(SettingsError, match=re.escape(advice)):
        load_job(tmp_path / name)


def test_a_gpu_and_a_config():
    with pytest.raises(SettingsError, match=r"did you mean cuda\?"):
        load_job(None, ["run.device=gpu"])
    with pytest.raises(SettingsError, match="give the job file without an option"):
        parse(["--config", "job.toml"])
