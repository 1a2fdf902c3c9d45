"""A loop on NumPy arrays: loaders of tables, means, and other data sets where torch is not installed."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.run import script_run
from hpctrain.run.loading import source_choice

QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false")
X, Y = np.random.default_rng(0).normal(size=(13, 3)).astype(np.float32), np.arange(13)


class Noisy:
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + np.random.rand(), index


@pytest.fixture
def run(folder):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        yield run


def uninstall_torch(monkeypatch):
    for module in (script_run, source_choice):
        monkeypatch.setattr(module, "is_torch_installed", lambda: False)


@pytest.mark.parametrize("options", [{}, {"shuffle": False}, {"drop_last": True}, {"cost": Y}], ids=str)
def test_a_table_has_the_batches_of_a_data_set(group, folder, options):
    def batches(name, dataset):
        with hpctrain.Run("test", *QUIET, dir=folder / name) as run:
            loader = run.loader(dataset, 4, **options)
            parts = [(batch, loader.is_filler, run.sum(0)) for _ in run.epochs(2) for batch in loader]
        return [(batch, is_filler) for batch, is_filler, _ in parts]

    of_table = batches("table", {"x": X, "y": Y})
    for (batch, is_filler), (ids, has_no_sample) in zip(of_table, batches("list", [*Y]), strict=True):
        expected = [] if has_no_sample else ids.tolist()
        assert (batch["y"].tolist(), is_filler) == (expected, False)
        np.testing.assert_array_equal(batch["x"], X[expected], strict=True)


def test_a_rank_without_samples_gets_every_batch_and_no_warning(run):
    loader = run.loader((X, Y), 1)
    batches = [*loader]
    assert len(batches) == 13
    assert run.world.all_reduce(sum(y.sum(keepdims=True) for _, y in batches)) == Y.sum()
    assert not run.session.notes.warnings


def test_values_of_the_global_batch_are_arrays(run):
    loader = run.loader((X, Y), 4, shuffle=False)
    for x, y in loader:
        rows = slice(4 * loader.index, 4 * loader.index + 4)
        mean, weighted = run.mean(x), run.mean(x[:, 0] * y, y)
        assert (type(mean), type(run.sum(y)), run.sum(x).dtype) == (np.float32, np.int64, np.float64)
        assert mean == pytest.approx(X[rows].mean(), rel=1e-5)
        assert weighted == pytest.approx(np.average(X[rows, 0], weights=Y[rows]))
        assert run.mean(y.sum(), len(y)) == Y[rows].mean()
        assert run.mean(x, 0 * y) == 0
        assert run.sum(y > 5) == (Y[rows] > 5).sum()
        np.testing.assert_array_equal(run.gather(x), X[rows], strict=True)
        assert torch.is_tensor(run.mean(torch.from_numpy(x)))


def test_values_of_batches_that_were_read_ahead_all_count(run):
    batches = iter(run.loader((X, Y), 4, shuffle=False))
    sums = []
    for _ in range(2):
        pair = next(batches), next(batches)
        sums += [run.mean(y.sum(), len(y)) for _, y in pair]
    assert sums == [1.5, 5.5, 9.5, 12]


def test_without_a_table_arrays_give_tensors(run):
    for rows in run.loader(tuple(X), 64):
        assert all(map(torch.is_tensor, [rows, run.mean(rows.numpy()), run.sum([1]), run.gather(rows.numpy())]))


def test_wrong_values_are_refused(run):
    run.loader((X, Y), 4)
    with pytest.raises(ModelError, match="got a single number, which may be a mean"):
        run.mean(X.mean())
    with pytest.raises(ModelError, match="got weights from -1 to 11"):
        run.mean(Y, Y - 1)
    with pytest.raises(ModelError, match=r"run\.sum\(\) got a tuple that is no array"):
        run.sum((X, Y))
    with pytest.raises(ModelError, match=r"run\.gather\(\) got a dict that is no array"):
        run.gather({"x": X})
    with pytest.raises(ModelError, match=r"run\.gather\(\) got a single number"):
        run.gather(1.0)


@pytest.mark.parametrize("name", ["num_workers", "pin_memory", "sampler", "batch_sampler", "collate_fn", "other"])
def test_a_table_refuses_what_it_cannot_do(run, name):
    assert len(run.loader((X, Y), 4, num_workers=0, pin_memory=False)) == 4
    with pytest.raises(SettingsError, match=f"a table .* has no argument {name}"):
        run.loader((X, Y) if "sampler" in name else {"x": X, "y": Y}, 4, **{name: [1]})


@pytest.mark.mpi(min_size=2)
def test_ranks_with_other_arrays_are_refused(run):
    with pytest.raises(DataError, match=r"ArrayTable of rank 1 differs .* \(other entries in dataset\.columns\.0\)"):
        run.loader((X + run.world.rank, Y), 4)


@pytest.mark.parametrize("shift", [0, 1])
def test_a_resume_on_other_arrays_is_refused(folder, shift):
    for number, inputs in enumerate([X, X + shift], 1):
        outcome = pytest.raises(DataError, match="not those of the") if shift and number == 2 else nullcontext()
        with outcome, hpctrain.Run("test", *QUIET, dir=folder) as run:
            loader = run.loader((inputs, Y), 4)
            for _ in run.epochs(number):
                for _ in loader:
                    run.step()
    assert run.num_steps == len(loader) * (2 - shift)


def test_without_torch_a_data_set_gives_the_same_draws_as_arrays(folder, monkeypatch):
    def batches(name):
        with hpctrain.Run("test", *QUIET, dir=folder / name) as run:
            return [run.gather(x) for _ in run.epochs(2) for x, _ in run.loader(Noisy(), 4)]

    tensors = batches("torch")
    uninstall_torch(monkeypatch)
    for array, tensor in zip(batches("numpy"), tensors, strict=True):
        np.testing.assert_array_equal(array, tensor.numpy(), strict=True)


def test_without_torch_a_filler_has_no_weight(run, monkeypatch):
    uninstall_torch(monkeypatch)
    results = [(run.sum(y), run.mean(y)) for y in run.loader(Y, 12, shuffle=False, collate_fn=lambda ys: 2 * Y[ys])]
    assert results == [(132, 11), (24, 24)]


def test_what_needs_torch_is_refused_without_it(run, monkeypatch):
    uninstall_torch(monkeypatch)
    with pytest.raises(SettingsError, match="is a stream, which the loader reads only with torch"):
        run.loader(iter(X), 4)
    for name in ("num_workers", "sampler"):
        with pytest.raises(SettingsError, match=f"torch is not installed, .* no argument {name}"):
            run.loader(X, 4, **{name: [1]})


def test_own_batches_in_epochs_give_no_total_of_steps(group, folder, capsys):
    with hpctrain.Run("test", "run.curves=false", "run.progress=lines", "run.count_flops=false", dir=folder) as run:
        for _ in run.epochs(4):
            for _ in range(3):
                run.step(loss=1.0)
    shown = capsys.readouterr().out
    assert "/4  epoch" not in shown
    assert group.rank or "step 1  epoch 1/4" in " ".join(shown.split()).replace(" epoch", "  epoch")


@pytest.mark.parametrize("gives_tensors", [False, True])
def test_masked_elements_do_not_count(run, gives_tensors):
    field = np.ma.masked_equal(np.where(X > 0.5, np.float32(9e36), X), np.float32(9e36))
    (batch,) = run.loader(range(len(X)) if gives_tensors else {"ids": Y}, len(X), shuffle=False)
    local = field[np.asarray(batch if gives_tensors else batch["ids"])]
    weights = np.full(local.shape, 2.0)
    assert float(run.mean(local)) == pytest.approx(field.mean())
    assert float(run.mean(local * weights, weights)) == pytest.approx(field.mean())
    np.testing.assert_allclose(run.sum(local), field.sum(0), rtol=1e-6)
    gathered = run.gather(local).numpy() if gives_tensors else run.gather(local).filled(np.nan)
    np.testing.assert_array_equal(gathered, field.filled(np.nan))
