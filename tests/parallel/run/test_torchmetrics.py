"""The metrics of torchmetrics give the value of all samples, each counted once."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpctrain
from hpctrain.errors import HpctrainError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2), pytest.mark.slow]
QUIET = "run.curves=false", "run.count_flops=false", "run.progress=none"
SCORES = torch.rand(13, generator=torch.Generator().manual_seed(0))
LABELS = (torch.arange(13) % 3 == 0).long()
DATA = TensorDataset(SCORES, LABELS)
PLACEMENTS = {"0": hpctrain.column(), "2": hpctrain.row()}
MESHES = ["", "tensor", "pipeline"]


@pytest.fixture
def library():
    return pytest.importorskip("torchmetrics")


def collection(library):
    """With sums, lists, states without a reduction, and metrics that share their states."""

    class Correlation(library.PearsonCorrCoef):
        def update(self, scores, labels):
            super().update(scores, labels.float())

    kinds = library.AUROC, library.AveragePrecision, library.StatScores, library.Accuracy
    return library.MetricCollection([Correlation(), *(kind(task="binary") for kind in kinds)])


def of_all_samples(library):
    return collection(library)(SCORES, LABELS)


def layers():
    return nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.Linear(4, 2))


def distributed(group, axis):
    model = layers()
    mesh = {axis: 2, "example_inputs": (SCORES[:2, None],)} if axis else {}
    if axis == "tensor":
        mesh["placements"] = PLACEMENTS
    return hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group, **mesh)[0]


@pytest.mark.filterwarnings("ignore::UserWarning")  # of batches with one class
@pytest.mark.parametrize("axis", MESHES)
@pytest.mark.parametrize("call", ["update", "forward", "gathered", "loss_fn"])
def test_loops(group, folder, library, axis, call):
    metrics = collection(library)
    expected = of_all_samples(library)

    def loss_fn(outputs, batch):
        metrics.update(*batch)
        return outputs.sum(1)

    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        model = distributed(group, axis)
        for batch_size in 4, 1, 6:
            for batch in run.loader(DATA, batch_size):
                run.sum(batch[0])  # a loop that communicates gets its fillers
                if call == "gathered":
                    metrics.update(*map(run.gather, batch))
                elif call == "loss_fn":
                    with torch.no_grad():
                        hpctrain.forward_backward(model, loss_fn, batch[0][:, None], batch)
                else:
                    getattr(metrics, call)(*batch)
            torch.testing.assert_close(metrics.compute(), expected)
            metrics.reset()


def test_a_tracked_metric_is_resumed_on_other_ranks(on_ranks, folder, library):
    for limit, size in enumerate([2, 1, 2, 2], 1):
        for _ in on_ranks(size):
            with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder) as run:
                metrics = collection(library)
                run.track(metrics=metrics)
                for batch in run.loader(DATA, 4, False):
                    metrics.update(*batch)
                    run.step()
                values = metrics.compute()
            torch.testing.assert_close(values, collection(library)(*DATA[: 4 * limit]))


def test_one_rank_may_compute_only_what_it_has_whole(group, folder, library):
    forward = library.Metric.forward
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        whole, divided = library.SumMetric(), library.SumMetric()
        if group.rank == 0:
            whole.update(LABELS)
            assert whole.compute() == 5
        for _, labels in run.loader(DATA, 4):
            divided.update(labels)
        with pytest.raises(HpctrainError, match=None if group.rank else "SumMetric needs all ranks"):
            run.sum(LABELS) if group.rank else divided.compute()
    assert library.Metric.forward is forward
    with pytest.warns(UserWarning, match="only the samples of one rank"):
        divided.compute()


class Scored(hpctrain.Task):
    def __init__(self, scores):
        self.scores = scores
        self.results = []

    def model(self):
        model = layers()
        model.tensor_placements = PLACEMENTS.copy
        return model

    def datasets(self):
        return DATA, DATA

    def inputs(self, batch):
        return batch[0][:, None]

    def loss(self, outputs, batch):
        if not torch.is_grad_enabled():
            self.scores.update(*batch)
        return outputs.square().sum(1)

    def callbacks(self):
        task = self

        class Report(hpctrain.Callback):
            def on_evaluate(self, run, model, metrics):
                task.results.append(task.scores.compute())
                task.scores.reset()

        return [Report()]


@pytest.mark.parametrize("axis", MESHES)
def test_tasks(folder, library, axis):
    task = Scored(collection(library))
    mesh = [f"parallel.{axis}=2"] if axis else []
    hpctrain.fit(task, *QUIET, f"run.dir={folder}", "training.epochs=2", "training.batch_size=4", *mesh)
    torch.testing.assert_close(task.results, [of_all_samples(library)] * 2)


@pytest.mark.parametrize("is_gathered", [False, True])
def test_an_update_after_the_loop_with_the_samples_of_one_rank_gets_a_warning(group, folder, library, is_gathered):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        warnings = []
        run.warn = warnings.append
        scores = [run.gather(scores) if is_gathered else scores for scores, _ in run.loader(DATA, 4)]
        metric = library.MeanMetric()
        metric.update(torch.cat(scores))
        metric.compute()
    assert any("MeanMetric has given" in text for text in warnings) == (group.rank == 0 and not is_gathered)
