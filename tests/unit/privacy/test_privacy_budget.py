"""Accounting, Poisson sampling, and the ledger across restarts."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from hpctrain.errors import DataError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.job.settings import Privacy
from hpctrain.layout.rank_group import RankGroup
from hpctrain.privacy.accountant import Accountant
from hpctrain.privacy.budget import PrivacyBudget
from hpctrain.privacy.keystream import derive_key, poisson_sample
from hpctrain.privacy.ledger import LedgerFiles

FORMAT_1 = Path(__file__).with_name("ledger_format_1")


def start(folder, state=None, total=10, **settings):
    folder.mkdir(exist_ok=True)
    files, ranks = LedgerFiles(folder / "privacy.key", folder / "privacy.steps"), RankGroup(0, 1, lambda x: [x])
    saved = state and json.loads(json.dumps({"privacy": state}))
    budget = PrivacyBudget(Privacy(**settings or {"noise": 1.5}), files, saved, ranks, print, continues=True)
    budget.set_sampling(500, 20)
    budget.plan(total)
    return budget


def steps(budget, number, gradient=1.0):
    """The samples and the key of the noise of each."""
    return [
        [budget.sample(budget.ledger.step).tolist(), budget.spend(np.full(4, gradient))[0].hex()] for _ in range(number)
    ]


def test_epsilon_is_that_which_opacus_publishes():
    assert Accountant("rdp", 0.04, 1e-5).epsilon({1.5: 2250}) == pytest.approx(7.32911117143)


@pytest.mark.slow
def test_so_is_that_of_prv():
    assert Accountant("prv", 0.04, 1e-5).epsilon({1.5: 2249}) == pytest.approx(6.777395712150674)


def test_samples_are_drawn_independently():
    drawn = np.zeros((4000, 20))
    for step, row in enumerate(drawn):
        np.add.at(row, poisson_sample(derive_key(b"test", step), 20, 0.1), 1)
    assert drawn.max() == 1
    assert drawn.mean(0) == pytest.approx(0.1, abs=0.02)
    assert np.cov(drawn.T) == pytest.approx(0.09 * np.eye(20), abs=0.016)
    assert (drawn.sum(1) == 0).mean() == pytest.approx(0.9**20, abs=0.02)
    assert len(poisson_sample(derive_key(b"test"), 10**13, 1e-10)) == pytest.approx(1000, abs=130)
    assert poisson_sample(derive_key(b"test"), 3, 1.0).tolist() == [0, 1, 2]


def test_repeated_steps_replay_and_cost_nothing(tmp_path):
    first = start(tmp_path)
    early, state, lost = steps(first, 3), first.state(), steps(first, 4)
    with (tmp_path / "privacy.steps").open("ab") as journal:
        journal.write(bytes(70))  # as a crash leaves it
    second = start(tmp_path, state)
    assert steps(second, 4, 1.000001) == lost
    assert second.summary() == first.summary()
    later = steps(second, 1)
    assert steps(start(tmp_path), 8) == early + lost + later


def test_another_gradient_gets_other_noise_and_is_counted(tmp_path):
    lost, second = steps(start(tmp_path), 4), start(tmp_path)
    again = steps(second, 1) + steps(second, 4, 1.01)
    assert [ids for ids, _ in again[:4]] == [ids for ids, _ in lost]
    assert len({key for _, key in lost + again}) == 8
    assert sorted(second.ledger.history.items()) == [(pytest.approx(1.5 / 2**0.5), 3), (1.5, 2)]
    assert start(tmp_path, second.state()).ledger.history == second.ledger.history


def test_copies_of_a_run_share_the_past_but_no_new_noise(tmp_path):
    first = start(tmp_path / "run")
    steps(first, 3)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    others = [start(tmp_path / name, first.state()) for name in ("run", "copy", "only the checkpoint")]
    assert len({steps(budget, 1)[0][1] for budget in others}) == 3
    assert [budget.ledger.history for budget in others] == [{1.5: 4}] * 3


def test_a_budget_composes_or_is_refused(tmp_path):
    first = start(tmp_path, epsilon=1.0)
    steps(first, 4)
    assert start(tmp_path, first.state(), epsilon=1.0).noise == first.noise
    longer = start(tmp_path, first.state(), 20, epsilon=1.0)
    steps(longer, 16)
    assert longer.noise > first.noise
    assert 0.998 <= longer.summary()["epsilon"] <= 1
    with pytest.raises(SettingsError, match="planned for 20 batches"):
        steps(longer, 1)
    with pytest.raises(SettingsError, match="too small for 10 further steps"):
        start(tmp_path, longer.state(), 30, epsilon=1.0)
    with pytest.raises(SettingsError, match="too small for 20 further steps"):
        steps(start(tmp_path, None, 20, epsilon=1.0), 1, gradient=2.0)
    with pytest.raises(SettingsError, match="the run is private"):
        start(tmp_path, longer.state(), noise=0.0)
    with pytest.raises(SettingsError, match="for 500 samples in batches of 20, not for 499"):
        longer.set_sampling(499, 20)


def test_a_stored_ledger_replays_and_a_damaged_one_is_refused(tmp_path):
    shutil.copytree(FORMAT_1, tmp_path, dirs_exist_ok=True)
    state, lost = json.loads((tmp_path / "expected.json").read_text())
    assert steps(start(tmp_path, state), 2) == lost
    (tmp_path / "privacy.steps").write_bytes(b"x" * 200)
    with pytest.raises(DataError, match="is damaged"):
        start(tmp_path, state)


@pytest.mark.parametrize(
    "setting",
    [
        *("data.normalize=standard", "data.missing=impute", "model.engine=numpy", "training.on_nan=skip"),
        *("parallel.strategy=gossip", "parallel.compression=int8", "parallel.tensor=2", "parallel.shard=parameters"),
    ],
)
def test_what_cannot_be_private_is_refused(setting):
    with pytest.raises(SettingsError, match=rf"{setting.partition('=')[0]}=\S+ cannot be combined with privacy"):
        load_job(None, ["privacy.noise=1", setting])


def test_a_clipping_norm_alone_is_refused():
    with pytest.raises(SettingsError, match="alone does not make training private"):
        load_job(None, ["privacy.clip_norm=2"])
