"""Scripts with set-up, phases and folds are stopped after every step, and end as they do in plain torch."""

import json
import shutil
import signal
import sys
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import hpctrain

QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false")
POINTS = torch.arange(24, dtype=torch.float64).reshape(8, 3).sin()

pytestmark = pytest.mark.most_ranks(2)


class Plain:
    epochs, loader, mean, num_steps = range, DataLoader, staticmethod(torch.mean), 0

    def steps(self, number):
        return range(self.num_steps, number)

    def track(self, **_):
        pass

    log = track

    def step(self):
        self.num_steps += 1


class Script:
    def __init__(self, run, loop, stops=True, **mesh):
        self.run, self.loop, self.mesh = run, loop, mesh
        self.stops = stops and not isinstance(run, Plain)
        self.num_phases = 0
        torch.manual_seed(0)

    def begin(self, width=2):
        self.model = torch.nn.Linear(3, width).double()
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.05)
        if not isinstance(self.run, Plain):
            hpctrain.distribute(self.model, self.optimizer, group=self.run.world, **self.mesh)
        self.run.track(model=self.model, optimizer=self.optimizer)

    def batches(self):
        self.num_phases += 1
        if self.loop == "steps":
            return (POINTS for _ in self.run.steps(2 * self.num_phases))
        loader = self.run.loader(POINTS, 4, False, **{"generator": torch.Generator()} if self.is_plain else {})
        return (batch for _ in self.run.epochs(1) for batch in loader)

    @property
    def is_plain(self):
        return isinstance(self.run, Plain)

    def train(self, after_update=lambda: None):
        for batch in self.batches():
            self.optimizer.zero_grad()
            shift = torch.rand(())
            if not self.is_plain:
                self.run.world.broadcast(shift)  # only the first replica draws what one process draws
            self.run.mean((self.model(batch) - shift) ** 2).backward()
            self.optimizer.step()
            after_update()
            if self.stops:
                signal.raise_signal(signal.SIGUSR1)
            self.run.step()
        return hpctrain.state_dict(self.model)["model"]["weight"]


def folds(script):
    scores = []
    script.run.track(scores=scores)
    for width in (2, 3, 3):
        script.begin(width)
        scores.append(script.train().sum().item())
        script.run.log(score=scores[-1])
    return scores


def untracked_folds(script):
    scores = []
    for width in (2, 3, 3):
        script.begin(width)
        scores.append(script.train().sum().item())
    return scores


def folds_of_one_model(script):
    script.begin()
    scores, counts = [], {"updates": 0}
    script.run.track(counts=counts)
    for fold in range(3):
        weights = hpctrain.state_dict(script.model)["model"]
        hpctrain.load_state_dict(script.model, None, {"model": {key: 0 * weights[key] + fold for key in weights}})
        weight = script.train(lambda: counts.update(updates=counts["updates"] + 1))
        scores.append((weight.sum().item(), counts["updates"]))
    return scores


def folds_from_a_copy(script):
    script.begin()
    first, scores = deepcopy(script.model.state_dict()), []
    for _ in range(3):
        script.model.load_state_dict(first)
        scores.append(script.train().sum().item())
    return scores


def folds_with_their_best(script):
    scores = []
    for _ in range(3):
        script.begin()
        best = {"bias": 0.0}
        script.run.track(best=best)
        script.train(lambda best=best: best.update(bias=script.model.bias.sum().item()))
        scores.append(best["bias"])
        if not getattr(script.run, "is_catching_up", False):
            print("a fold is done")
    return scores


def warm_up(script):
    script.begin()
    scheduler = torch.optim.lr_scheduler.LinearLR(script.optimizer, 0.1, 1.0, 4)
    script.run.track(scheduler=scheduler)
    return script.train(scheduler.step)


def phases(script):
    script.begin()
    with torch.no_grad():
        script.model.bias.zero_()
    script.train()
    script.optimizer.param_groups[0]["lr"] **= 2
    return script.train()


def scored_phases(script):
    script.begin()
    return script.train(), script.train()


def aliases(script):
    script.begin()
    average = torch.zeros(2)
    state = {"inner": {"average": average}, "best": script.model.bias.detach(), "count": 0, "baseline": 0.0}
    script.run.track(state=state)
    history = state.setdefault("history", [])
    state["count"] += 10
    state["baseline"] = script.model.bias.sum().item()

    def update():
        average.add_(1)
        history.append(1)
        state["best"] = torch.full((2,), 7.0, dtype=torch.float64)

    return script.train(update), state, average, history


def until_complete(folder, shape, loop, **mesh):
    for starts in range(1, 9):
        with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
            return shape(Script(run, loop, **mesh)), starts
    raise AssertionError("the script makes no progress")


@pytest.mark.many_cases
@pytest.mark.parametrize("loop", ["epochs", "steps"])
@pytest.mark.parametrize(
    "shape",
    [folds, untracked_folds, folds_of_one_model, folds_from_a_copy, folds_with_their_best, warm_up, phases, aliases],
)
def test_repeated_set_up_does_no_harm(folder, shape, loop):
    expected = shape(Script(Plain(), loop))
    result, starts = until_complete(folder, shape, loop)
    assert starts > 1
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-12)
    if shape is folds:
        lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
        assert [line["score"] for line in lines if "score" in line] == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["optimizer", "parameters"])
@pytest.mark.parametrize("shape", [folds, untracked_folds, phases, scored_phases])
def test_nor_does_it_with_shards(folder, shape, shard):
    result, _ = until_complete(folder, shape, "epochs", shard=shard)
    torch.testing.assert_close(result, shape(Script(Plain(), "epochs")), rtol=0, atol=1e-12)


def stopped_early(folder, kind, stop=0, *, asks=False):
    """Returns the sum of the weights after each fold, whose loop ends with `break`."""
    scores = []
    with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
        for fold in range(3):
            if kind == "torch":
                model = torch.nn.Linear(3, 1)
                hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=run.world)
                weights = model.weight.detach()
            elif kind == "nn":
                model = hpctrain.nn.Linear(np, 3, 1, np.float32)
                hpctrain.distribute(model, hpctrain.optim.Sgd(model.named_parameters(), lr=0.1), group=run.world)
                weights = dict(model.named_parameters())["weight"].value
            else:
                model = weights = np.zeros(3)
            run.track(model=model)
            for epoch in run.epochs(9):
                weights[...] = 10 * fold + epoch
                if run.num_steps + 1 == stop:
                    signal.raise_signal(signal.SIGUSR1)
                run.step()
                if epoch == 2:
                    break
            if not (asks and run.is_catching_up):
                scores.append(float(weights.sum()))
    return scores


@pytest.mark.parametrize("kind", ["torch", "nn", "array"])
def test_folds_that_stop_early_are_scored_with_their_own_weights(folder, kind):
    assert stopped_early(folder, kind, stop=4) == [6]
    assert stopped_early(folder, kind, stop=7) == [6, 36]
    assert stopped_early(folder, kind) == stopped_early(folder, kind) == [6, 36, 66]


@pytest.mark.parametrize("options", [{"precision": "bf16_mixed"}, {"shard": "optimizer"}], ids=str)
def test_the_weights_of_a_fold_are_kept_with_other_strategies(folder, options):
    def scores(script):
        script.stops &= has_stops
        results = []
        for _ in range(2):
            script.model = torch.nn.Linear(3, 2)
            optimizer = torch.optim.SGD(script.model.parameters(), 0.1)
            hpctrain.distribute(script.model, optimizer, group=script.run.world, **options)
            script.run.track(model=script.model)
            for batch in script.batches():
                script.run.mean(script.model(batch.float()) ** 2).backward()
                optimizer.step()
                optimizer.zero_grad()
                if script.stops and script.run.num_steps == 2:
                    signal.raise_signal(signal.SIGUSR1)
                script.run.step()
            results.append(script.model(POINTS.float()).sum().item())
        return results

    has_stops = False
    expected, _ = until_complete(folder / "whole", scores, "epochs")
    has_stops = True
    assert until_complete(folder / "cut", scores, "epochs") == (expected, 2)


@pytest.mark.parametrize("asks", [False, True])
def test_folds_that_are_too_large_to_keep_need_a_script_that_knows(folder, monkeypatch, asks):
    monkeypatch.setattr("hpctrain.run.saving.finished_loops.MOST_BYTES", 8)
    stopped_early(folder, "torch", stop=7, asks=asks)
    if not asks:
        with pytest.raises(hpctrain.SettingsError, match="could not keep the weights of that fold"):
            stopped_early(folder, "torch")
        monkeypatch.setattr("sys.argv", ["edited.py"])
    assert stopped_early(folder, "torch", asks=True) == [66]


def test_other_arguments_do_not_excuse_a_lost_fold(folder, monkeypatch):
    monkeypatch.setattr("hpctrain.run.saving.finished_loops.MOST_BYTES", 8)
    stopped_early(folder, "torch", stop=7)
    monkeypatch.setattr("sys.argv", ["script.py", "--resume"])
    with pytest.raises(hpctrain.SettingsError, match="could not keep the weights of that fold"):
        stopped_early(folder, "torch")


def rounds_with_records(folder, writes, stop=0):
    """The script writes once after each round, and whenever a round is the best so far, inside or after its loop."""
    weights, done, best, of_round = np.zeros(1), [], {"score": 0.0}, {"steps": 0}
    with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
        run.track(weights=weights, done=done, best=best, of_round=of_round)
        for number in range(5):
            of_round["steps"] = 0
            for _ in run.steps(2 * (number + 1)):
                weights += 1
                of_round["steps"] += 1
                if run.num_steps + 1 == stop:
                    signal.raise_signal(signal.SIGUSR1)
                run.step()
            writes["steps"][number] = of_round["steps"]
            if number not in done:
                done.append(number)
                writes["rounds"].append(number)
            if weights[0] > best["score"]:
                best["score"] = writes["best"] = float(weights[0])


@pytest.mark.parametrize("most_loops", [64, 2])
def test_records_of_all_rounds_keep_a_resume_from_writing_again(folder, monkeypatch, most_loops):
    monkeypatch.setattr("hpctrain.run.saving.finished_loops.MOST_LOOPS", most_loops)
    writes = {"rounds": [], "steps": {}}
    for stop in (3, 7, 9, 0):
        rounds_with_records(folder, writes, stop)
    assert (writes["rounds"], writes["best"]) == ([0, 1, 2, 3, 4], 10)
    if most_loops > 5:
        assert writes["steps"] == dict.fromkeys(range(5), 2)


def test_an_update_that_a_resume_leaves_out_is_not_undone(folder):
    for stop in (5, 0):
        weights, state = np.zeros(1), {"rate": 1.0, "steps": 0}
        with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
            run.track(weights=weights, state=state)
            for number in range(3):
                rate = state["rate"]
                for _ in run.steps(2 * (number + 1)):
                    weights += rate
                    state["steps"] += 1
                    if run.num_steps + 1 == stop:
                        signal.raise_signal(signal.SIGUSR1)
                    run.step()
                if not run.is_catching_up:
                    state["rate"] /= 2
    assert weights[0] == 2 + 1 + 0.5


def test_a_training_set_may_grow_from_round_to_round(folder):
    for stop in (5, 0):
        chosen = [*range(4)]
        with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
            run.track(chosen=chosen)
            for _ in range(3):
                loader = run.loader({"x": np.arange(20.0)[chosen]}, 2)
                for _ in run.epochs(1):
                    for _ in loader:
                        if run.num_steps + 1 == stop:
                            signal.raise_signal(signal.SIGUSR1)
                        run.step()
                if not run.is_catching_up:
                    chosen += [len(chosen), len(chosen) + 1]
    assert (run.num_steps, len(chosen)) == (2 + 3 + 4, 10)


def test_a_loop_that_repeats_the_total_of_steps_gets_a_warning(folder):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        for _ in range(2):
            for _ in run.steps(2):
                run.step()
    run.world.barrier()
    assert "loop-without-steps" in [note["id"] for note in json.loads((folder / "summary.json").read_text())["notes"]]


def guarded_phases(script):
    script.begin()
    for end in (2, 4):
        if script.run.num_steps < end:
            script.num_phases = end // 2 - 1
            script.train()
    return script.model.bias.detach().clone()


def test_a_script_that_enters_no_loop_has_the_weights_of_its_checkpoint(folder):
    expected = guarded_phases(Script(Plain(), "steps"))
    for _ in range(2):
        torch.testing.assert_close(until_complete(folder, guarded_phases, "steps")[0], expected, rtol=0, atol=1e-12)


def test_an_unchanged_script_that_leaves_out_its_unfinished_folds_is_refused_and_loses_nothing(folder, monkeypatch):
    def only_evaluate():
        with hpctrain.Run("test", *QUIET, dir=folder) as run:
            script = Script(run, "steps")
            script.begin()
            return script.model.weight.detach().clone()

    with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
        stopped = Script(run, "steps")
        folds_from_a_copy(stopped)
    with pytest.raises(hpctrain.SettingsError, match="give the script an argument"):
        only_evaluate()
    with monkeypatch.context() as patch:
        patch.setattr("sys.argv", [*sys.argv, "--evaluate"])
        torch.testing.assert_close(only_evaluate(), stopped.model.weight.detach(), rtol=0, atol=0)

    expected = folds_from_a_copy(Script(Plain(), "steps"))
    torch.testing.assert_close(until_complete(folder, folds_from_a_copy, "steps")[0], expected, rtol=0, atol=1e-12)


def test_the_checkpoints_of_a_single_loop_hold_its_weights_once(folder):
    until_complete(folder, warm_up, "epochs")
    assert "loops.finished" not in max(folder.glob("checkpoints/step-*/state.json")).read_text()


@pytest.mark.parametrize("loop", ["epochs", "steps"])
def test_a_checkpoint_at_the_end_of_a_fold_does_not_reach_the_next(folder, loop):
    for limit in (4, 0):
        with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder) as run:
            scores = folds(Script(run, loop, stops=False))
    assert scores == pytest.approx(folds(Script(Plain(), loop)), abs=1e-12)


@pytest.mark.parametrize("loop", ["loader", "steps"])
def test_a_script_may_itself_leave_out_finished_folds(folder, loop):
    for limit in (4, 0):
        with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder) as run:
            finished = []
            run.track(finished=finished)
            for fold in range(len(finished), 3):
                seen = []
                run.track(seen=seen)
                for _ in run.steps(2 * fold + 2) if loop == "steps" else run.loader(range(4 + fold), 3):
                    seen.append(fold)
                    run.step()
                if run.num_steps == limit:
                    break
                finished.append(seen)
    assert finished == [[0, 0], [1, 1], [2, 2]]


@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_a_new_rate_takes_effect_once(group, folder, monkeypatch, capfd, kind):
    def first_rate(rate, steps):
        monkeypatch.setattr("sys.argv", ["train.py", str(rate)])
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], kind(1.0))
        with hpctrain.Run("test", *QUIET, dir=folder) as run:
            run.track(optimizer=optimizer)
            optimizer.param_groups[0]["lr"] = kind(rate)
            for _ in run.steps(steps):
                used = float(optimizer.param_groups[0]["lr"])
                optimizer.param_groups[0]["lr"] /= 2
                run.step()
        return used

    assert [*map(first_rate, (1.0, 1.0, 3.0, 3.0), (1, 2, 3, 4))] == [1.0, 0.5, 3.0, 1.5]
    if group.rank == 0:
        output = "".join(capfd.readouterr())
        assert "is 3, as the script has set it; the checkpoint had 0.25" in output
        assert "is 1.5, as in the checkpoint" in output


def test_a_stored_checkpoint_with_its_set_up_is_resumed(group, folder):
    """One rank wrote it with `warm_up`, a loop over steps and training.max_steps=1. Do not write it again."""
    if group.rank == 0:
        shutil.copytree(Path(__file__).with_name("set_up_checkpoint"), folder / "checkpoints")
    group.barrier()
    result, starts = until_complete(folder, warm_up, "steps")
    assert starts == 1
    torch.testing.assert_close(result, warm_up(Script(Plain(), "steps")), rtol=0, atol=1e-12)


def notes_of(run, level):
    """The texts that rank 0 has, by their ids."""
    notes = run.world.comm.gather_objects(run.session.notes.entries())[0]
    return {note["id"]: note["text"] for note in notes if note["level"] == level}


@pytest.mark.parametrize("end", ["break", "run.stop()"])
def test_a_loop_that_has_ended_early_says_why_it_does_not_go_on(folder, end):
    def start(epochs):
        with hpctrain.Run("test", *QUIET, dir=folder) as run:
            for epoch in run.epochs(epochs):
                run.step()
                if epoch == 1 and end == "break":
                    break
                if epoch == 1:
                    run.stop()
        return run.num_steps, end in notes_of(run, "note").get("no-step-is-made", ""), notes_of(run, "warning")

    assert [start(3), start(3), start(5)] == [(2, False, {}), (2, True, {}), (2, True, {})]


def test_a_loop_over_steps_says_that_it_goes_on_after_a_break(folder):
    for is_again in (False, True):
        with hpctrain.Run("test", *QUIET, dir=folder) as run:
            for _ in run.steps(9):
                run.step()
                break
        assert ("the-same-command-trains" in notes_of(run, "note")) == is_again


def train_folds(folder, names, stop=0):
    with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
        trained = []
        run.track(trained=trained)
        for name in names:
            for _ in run.epochs(2):
                trained.append(name)
                if len(trained) == stop:
                    signal.raise_signal(signal.SIGUSR1)
                run.step()
    return trained, [*notes_of(run, "warning")]


def test_an_unfinished_fold_is_not_taken_for_one_that_the_script_has_left_out(folder):
    train_folds(folder, "abc", stop=3)
    with pytest.raises(hpctrain.SettingsError, match="before that with name=b"):
        train_folds(folder, "bc")
    assert train_folds(folder, "abc") == ([*"aabbcc"], [])


@pytest.mark.parametrize(("names", "stop"), [("abc", 1), ([["a"], ["b"]], 3)])
def test_other_folds_that_are_mixed_up_get_a_warning(folder, names, stop):
    train_folds(folder, names, stop)
    assert train_folds(folder, names[1:])[1] == ["resume-other-fold"]


def test_a_run_that_gets_the_weights_of_another_fold_warns(folder):
    for fold in (0, 0, 1):
        with hpctrain.Run("test", *QUIET, dir=folder) as run:
            for _ in run.steps(1):
                run.step()
        assert ("runs-alike" in notes_of(run, "warning")) == (fold == 1)
        assert fold or '"loops": "42843193785e312c"' in run.run_dir.identity.read_text()  # as stored runs have it


def test_ranks_with_different_arguments_agree_on_what_they_load_again(group, folder, monkeypatch):
    monkeypatch.setattr("sys.argv", ["train.py", f"--local-rank={group.rank}"])
    for steps in (1, 2):
        with hpctrain.Run("test", *QUIET, dir=folder) as run:
            total = torch.zeros(1)
            run.track(total=total)
            total += 10
            for _ in run.steps(steps):
                total += 1
                run.step()
    assert total.item() == 12


@pytest.mark.mpi(min_size=2)
def test_a_rate_that_follows_the_ranks_is_never_refused(on_ranks, folder):
    def train(steps):
        with hpctrain.Run("test", *QUIET, dir=folder) as run:
            run.track(optimizer=torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1 * run.world.size))
            for _ in run.steps(steps):
                run.step()
        return run.num_steps

    train(1)
    for _ in on_ranks(1):
        assert [train(2), train(3)] == [2, 3]
