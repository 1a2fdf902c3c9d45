"""Accounting, Poisson sampling, and the ledger across restarts."""

from __future__ import annotations

import json
import os
import random
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hpctrain.errors import DataError, SettingsError
from hpctrain.job.describe import setting_facts
from hpctrain.job.load import load_job
from hpctrain.job.settings import Privacy
from hpctrain.layout.rank_group import RankGroup
from hpctrain.privacy.accountant import Accountant
from hpctrain.privacy.budget import PrivacyBudget
from hpctrain.privacy.keystream import derive_key, poisson_sample
from hpctrain.privacy.ledger import ENTRY, Ledger, LedgerFiles
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.set_aside import set_aside


def start(folder, state=None, total=10, program="first", weights="initial", samples=500, is_branch=False, **settings):
    folder.mkdir(exist_ok=True)
    files, ranks = LedgerFiles(folder / "privacy.key", folder / "privacy.steps"), RankGroup(0, 1, lambda x: [x])
    saved = state and json.loads(json.dumps({"privacy": state}))
    privacy = Privacy(**settings or {"noise": 1.5})
    budget = PrivacyBudget(privacy, files, saved, ranks, print, continues=True, is_branch=is_branch)
    budget.set_sampling(samples, 20)
    budget.set_program(program, weights, may_replay=True)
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


@pytest.mark.parametrize("gradient", [1.0, 2.0])
@pytest.mark.parametrize("change", [{"program": "other"}, {"weights": "other"}, {"noise": 1.5, "replay": False}])
def test_after_a_change_steps_count_again_whatever_their_gradient(tmp_path, change, gradient):
    lost = steps(start(tmp_path), 4)
    again = steps(second := start(tmp_path, **change), 5, gradient)
    assert len({key for _, key in lost + again}) == len({tuple(ids) for ids, _ in lost + again}) == 9
    assert second.ledger.history == {1.5: 9}


def test_a_start_without_a_new_step_changes_no_file(tmp_path):
    start(tmp_path).state()
    assert not [*tmp_path.iterdir()]
    steps(start(tmp_path), 4)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    start(tmp_path, program="other").state()
    with pytest.raises(SettingsError, match="step 1 has another gradient"):
        steps(start(tmp_path), 1, 1.01)
    with pytest.raises(SettingsError, match="too small"):
        start(tmp_path, epsilon=0.01)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_lost_steps_with_a_test_key_are_not_forgotten(tmp_path):
    steps(start(tmp_path, noise=1.5, test_key="known"), 1)
    assert start(tmp_path).summary()["has_test_key"]


@pytest.mark.parametrize("seed", range(5))
def test_each_noise_counts_once_after_kills_roll_backs_branches_copies_and_restores(tmp_path, seed):
    draw = random.Random(seed)
    first = start(tmp_path / "first")
    ((_, key),) = steps(first, 1)
    known = {tmp_path / "first": {key}}  # the keys of the noise that each directory must count
    checkpoints = [(first.state(), key, {key})]  # the last key stands for the weights
    gradients = {}
    for number in range(30):
        folder, move = draw.choice([*known]), draw.choice(["stay"] * 4 + ["copy", "without the ledger"])
        if move == "copy":
            shutil.copytree(folder, tmp_path / str(number))
        if move != "stay":
            known[tmp_path / str(number)] = known[folder] if move == "copy" else set()
            folder = tmp_path / str(number)
        (state, key, counted), program = draw.choice(checkpoints), draw.choice(["first", "first", "other"])
        budget = start(folder, state, 500, program, noise=1.5, lost_steps=0)
        counted = counted | known[folder]
        for _ in range(draw.randrange(5)):
            gradient = random.Random(key + program).random()
            ((_, key),) = steps(budget, 1, gradient)
            assert gradients.setdefault(key, gradient) == gradient
            if key not in counted:
                known[folder] = counted = counted | {key}
            assert budget.summary()["steps"] == len(counted)
            if draw.random() < 0.2:
                checkpoints.append((budget.state(), key, counted))


def test_copies_of_a_run_share_the_past_but_no_new_noise(tmp_path):
    first = start(tmp_path / "run")
    steps(first, 3)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    others = [start(tmp_path / name, first.state(), is_branch=name == "branch") for name in ("run", "copy", "branch")]
    assert len({steps(budget, 1)[0][1] for budget in others}) == 3
    assert [budget.ledger.history for budget in others] == [{1.5: 4}] * 3


def test_a_set_aside_run_and_a_copy_of_hard_links_have_their_own_ledgers(tmp_path):
    first = start(tmp_path / "run")
    steps(first, 2)
    saved = first.state()
    steps(first, 3)
    aside = set_aside(RunDir(tmp_path / "run"), 0, ends_line=True)
    shutil.copytree(tmp_path / "run", tmp_path / "copy", copy_function=os.link)
    steps(start(tmp_path / "copy", saved, 10, "other"), 1)
    folders = (tmp_path / "run", aside, tmp_path / "copy")
    assert [start(folder, saved).ledger.history.total() for folder in folders] == [5, 5, 6]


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
        start(tmp_path, None, 20, "other", epsilon=1.0)
    with pytest.raises(SettingsError, match="the run is private"):
        start(tmp_path, longer.state(), noise=0.0)
    with pytest.raises(SettingsError, match="for 500 samples in batches of 20, not for 499"):
        longer.set_sampling(499, 20)


def test_a_step_that_format_1_has_repeated_counts_with_less_noise(tmp_path):
    shutil.copytree(Path(__file__).with_name("ledger_format_1"), tmp_path, dirs_exist_ok=True)
    state, _ = json.loads((tmp_path / "expected.json").read_text())
    journal = (tmp_path / "privacy.steps").read_bytes()
    (tmp_path / "privacy.steps").write_bytes(journal + journal[-ENTRY.itemsize :])
    steps(start(tmp_path, state), 1)
    assert sorted(start(tmp_path, state).ledger.history.items()) == [(pytest.approx(1.5 / 2**0.5), 1), (1.5, 4)]


def test_steps_of_format_1_count_again_if_their_masks_were_others(tmp_path):
    shutil.copytree(Path(__file__).with_name("ledger_format_1"), tmp_path, dirs_exist_ok=True)
    state, _ = json.loads((tmp_path / "expected.json").read_text())
    ledger = Ledger(LedgerFiles(*RunDir(tmp_path).privacy).read(), state)
    ledger.exclude_format_1()
    ledger.set_program("first", "", may_replay=True)
    assert ledger.history_until(5, 1.5) == {1.5: 7}


@pytest.mark.parametrize("version", [1, 2])
def test_a_stored_ledger_replays_and_a_damaged_one_is_refused(tmp_path, version):
    shutil.copytree(Path(__file__).with_name(f"ledger_format_{version}"), tmp_path, dirs_exist_ok=True)
    state, lost = json.loads((tmp_path / "expected.json").read_text())
    made = steps(start(tmp_path, state), 3)
    assert made[:2] == lost
    assert steps(again := start(tmp_path, state), 3) == made
    assert again.ledger.history == {1.5: 5}
    (tmp_path / "privacy.steps").write_bytes(b"x" * 200)
    with pytest.raises(DataError, match="is damaged"):
        start(tmp_path, state)


@pytest.mark.parametrize(
    "setting",
    [
        *("data.normalize=standard", "data.missing=impute", "model.engine=numpy", "training.on_nan=skip"),
        *("data.missing=drop", "data.source=text", "data.labelled=true model.kind=autoencoder"),
        *("data.packing=true task.kind=causal_lm", "data.packing=auto task.kind=causal_lm data.source=text"),
        "run.forecast=true task.kind=causal_lm",
        *("parallel.strategy=gossip", "parallel.compression=int8", "parallel.tensor=2", "parallel.shard=parameters"),
    ],
)
def test_what_cannot_be_private_is_refused(setting):
    with pytest.raises(SettingsError, match=rf"{setting.partition('=')[0]}=\S+ cannot be combined with privacy"):
        load_job(None, ["privacy.noise=1", *setting.split()])


def test_every_setting_is_classified():
    unclassified = [name for name, facts in setting_facts().items() if facts.privacy is None]
    assert not unclassified, "say with setting(..., privacy=...) whether these are safe with privacy"


def test_a_setting_that_is_not_classified_is_refused(monkeypatch):
    monkeypatch.setitem(setting_facts(), "training.ema", replace(setting_facts()["training.ema"], privacy=None))
    with pytest.raises(SettingsError, match="it is not known to be safe"):
        load_job(None, ["privacy.noise=1", "training.ema=0.5"])


def test_a_clipping_norm_alone_is_refused():
    with pytest.raises(SettingsError, match="alone does not make training private"):
        load_job(None, ["privacy.clip_norm=2"])


def test_the_default_delta_is_refused_only_for_a_new_run_that_it_would_not_protect(tmp_path):
    with pytest.raises(SettingsError, match=r"set privacy\.delta=1e-6 or less"):
        start(tmp_path, samples=160_000)
    assert start(tmp_path, samples=99_999).summary()["delta"] == 1e-5
    chosen = start(tmp_path, samples=160_000, noise=1.5, delta=1e-5)
    steps(chosen, 1)
    for state in (None, chosen.state()):  # a resume does not repeat a value that equals the default
        assert start(tmp_path, state, samples=160_000).summary()["delta"] == 1e-5


@pytest.mark.parametrize(
    ("made", "again", "num_lost"),
    [
        (3, {}, 7),
        (3, {"total": 5}, 7),
        (3, {"total": 12}, 9),
        (3, {"noise": 1.5, "lost_steps": 2}, 2),
        (3, {"noise": 1.5, "lost_steps": 0}, 0),
        (3, {"is_branch": True}, 0),
        (10, {}, 0),
    ],
)
def test_a_restored_run_counts_the_steps_that_it_may_have_made(tmp_path, made, again, num_lost):
    steps(first := start(tmp_path / "lost"), made)
    steps(restored := start(tmp_path / "restored", first.state(), **again), 1)
    assert restored.ledger.history == {1.5: made + num_lost + 1}
    for state in (first.state(), restored.state()):  # they are counted once
        assert start(tmp_path / "restored", state, **again).ledger.history == restored.ledger.history


def test_a_restored_run_needs_the_number_of_lost_steps_to_stay_within_its_budget(tmp_path):
    steps(first := start(tmp_path / "lost", epsilon=1), 3)
    with pytest.raises(SettingsError, match=r"made all 7 steps after its checkpoint: set privacy\.lost_steps"):
        start(tmp_path / "restored", first.state(), epsilon=1)
    steps(restored := start(tmp_path / "restored", first.state(), epsilon=1, lost_steps=2), 7)
    assert restored.summary()["steps"] == 12
    assert restored.summary()["epsilon"] == pytest.approx(0.999, abs=0.001)


def test_a_restored_run_without_a_length_needs_that_number_too(tmp_path):
    steps(first := start(tmp_path / "lost", total=0), 3)
    with pytest.raises(SettingsError, match=r"no planned length .* set privacy\.lost_steps"):
        start(tmp_path / "restored", first.state(), total=0)


def test_a_stored_checkpoint_without_its_ledger_resumes(tmp_path):
    state, _ = json.loads(Path(__file__).with_name("ledger_format_2").joinpath("expected.json").read_text())
    assert start(tmp_path, state).ledger.history == {1.5: 2}
    assert start(tmp_path, state, noise=1.5, lost_steps=3).ledger.history == {1.5: 5}
