"""A save or a resume of Lightning keeps no more tensors on the host than Lightning's own."""

import re
from importlib.util import find_spec

import pytest
from support.lightning_launches import PROGRAMS, forked_launches

pytestmark = [
    pytest.mark.xdist_group("lightning memory"),
    pytest.mark.skipif(not find_spec("lightning"), reason="needs Lightning"),
]

MODEL, WITH_ADAMW = 4, 12  # bytes for each weight


@pytest.fixture(scope="module")
def forked(tmp_path_factory):
    with forked_launches(tmp_path_factory.mktemp("requests")) as forked:
        yield forked


def launch(forked, folder, steps, *features):
    settings = f"run.dir=run run.resume=auto run.curves=false training.max_steps={steps}"
    words = [str(PROGRAMS / "lightning_memory_script.py"), *features]
    code, output = forked(str(folder), 1, True, {"HPCTRAIN_SETTINGS": settings}, words)
    assert code == 0, output
    most = {}
    for moment, size in re.findall(r"bytes at (\w+): (\d+)", output):
        most[moment] = max(int(size), most.get(moment, 0))
    return most, output


@pytest.mark.slow
def test_nothing_is_copied(forked, tmp_path):
    assert launch(forked, tmp_path, 1)[0] == {"save": WITH_ADAMW}
    most, output = launch(forked, tmp_path, 9)
    assert most == {"load": MODEL + WITH_ADAMW, "save": WITH_ADAMW, "end": WITH_ADAMW}
    assert "scale [0.5, 0.5]" in output
    assert launch(forked, tmp_path, 9)[0] == {"load": MODEL + WITH_ADAMW, "end": WITH_ADAMW}


@pytest.mark.slow
def test_a_resume_holds_one_fit_at_a_time(forked, tmp_path):
    launch(forked, tmp_path, 4, "folds")
    for _ in range(2):
        assert launch(forked, tmp_path, 9, "folds")[0]["load"] == MODEL + WITH_ADAMW


@pytest.mark.slow
def test_tensors_stay_on_their_gpu(emulated_gpus, tmp_path_factory, tmp_path):
    with forked_launches(tmp_path_factory.mktemp("requests"), **emulated_gpus) as forked:
        assert launch(forked, tmp_path, 1, "gpu")[0]["save"] <= MODEL
        most, _ = launch(forked, tmp_path, 9, "gpu")
    assert most["save"] <= MODEL
    assert most["load"] == MODEL + WITH_ADAMW
    assert most["end"] == WITH_ADAMW  # Lightning moves all to the host
