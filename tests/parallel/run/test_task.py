"""A task equals one plain process on every mesh: its terms, weights and metrics, also when it is continued."""

from __future__ import annotations

import json
import signal

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import ConcatDataset, IterableDataset, Subset

import hpctrain
from hpctrain.data.order import epoch_order
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.torch_support.tracing.torch_deferred_init import without_memory

QUIET = ("run.curves=false", "run.progress=none", "training.dtype=float64", "training.batch_size=8")
GENERATOR = torch.Generator().manual_seed(2)
TEXTS = [torch.randint(1, 11, (int(n),), generator=GENERATOR) for n in torch.randint(2, 9, (26,), generator=GENERATOR)]
TRAIN, TEST = TEXTS[:17], TEXTS[17:]


class Net(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.embedding, self.head = nn.Embedding(11, 6), nn.Linear(6, 11)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6), nn.Dropout(dropout)) for _ in range(2)
        )

    def forward(self, tokens):
        hidden = self.embedding(tokens)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden)

    def tensor_placements(self):
        return {"blocks.*.0": hpctrain.column(), "blocks.*.2": hpctrain.row()}


class Words(hpctrain.Task):
    """Ragged dict batches, a term per token and one per sample."""

    def __init__(self, *callbacks, dropout=0.0):
        self._callbacks, self._dropout = callbacks, dropout

    def model(self):
        return Net(self._dropout)

    def datasets(self):
        return TRAIN, TEST

    def collate(self, samples):
        tokens = pad_sequence(samples, batch_first=True)
        return {"tokens": tokens[:, :-1], "next": tokens[:, 1:], "names": ["text"] * len(samples)}

    def inputs(self, batch):
        return {"tokens": batch["tokens"]}

    def loss(self, outputs, batch):
        words = cross_entropy(outputs.transpose(1, 2), batch["next"], ignore_index=0, reduction="none").sum(1)
        return {"words": words, "first": 0.1 * outputs[:, 0].square().mean(1)}

    def weights(self, batch):
        return dict.fromkeys(("words", "accuracy"), (batch["next"] > 0).sum(1))

    def metrics(self, outputs, batch):
        return {"accuracy": ((outputs.argmax(2) == batch["next"]) & (batch["next"] > 0)).sum(1)}

    def derived_metrics(self, means):
        return {"twice": 2 * means["words"]}

    def optimizer(self, model):
        others = [*model.embedding.parameters(), *model.blocks.parameters()]
        return torch.optim.AdamW([{"params": others}, {"params": model.head.parameters(), "lr": 0.03}], 0.01)

    def callbacks(self):
        return self._callbacks


class Scheduled(Words):
    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps)


class StopAt(hpctrain.Callback):
    def __init__(self, step):
        self._step = step

    def on_step(self, run, model, metrics):
        if run.num_steps == self._step and run.world.rank == 0:
            signal.raise_signal(signal.SIGUSR1)


def plain(task, num_steps=6):
    torch.manual_seed(0)
    model = task.model().double()
    optimizer = task.optimizer(model)
    scheduler = task.schedule(optimizer, num_steps)

    def means(samples):
        batch = task.collate(samples)
        outputs, count = model(batch["tokens"]), (batch["next"] > 0).sum()
        terms = task.loss(outputs, batch)
        found = {"words": terms["words"].sum() / count, "first": terms["first"].mean()}
        accuracy = task.metrics(outputs, batch)["accuracy"].sum().double() / count
        return {**found, "loss": sum(found.values()), "accuracy": accuracy, "twice": 2 * found["words"]}

    batches = [ids for epoch in range(2) for ids in torch.from_numpy(epoch_order(17, 0, epoch)).split(8)]
    for ids in batches[:num_steps]:
        optimizer.zero_grad()
        means([TRAIN[i] for i in ids])["loss"].backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        if scheduler:
            scheduler.step()
    return model.state_dict(), {f"test_{name}": mean.item() for name, mean in means(TEST).items()}


def fit(task, folder, *settings):
    result = hpctrain.fit(task, *QUIET, "training.epochs=2", f"run.dir={folder}", "run.resume=auto", *settings)
    final = {name: mean for name, mean in result.summary["final"].items() if name.startswith("test_")}
    return hpctrain.state_dict(result.model)["model"], final


def assert_same(found, expected):
    torch.testing.assert_close(dict(found[0]), dict(expected[0]), rtol=0, atol=1e-10)
    assert found[1] == pytest.approx(expected[1], rel=1e-9)


def on(size, *settings):
    return [setting for setting in settings if size % 2 == 0 or not setting.endswith("=2")]


@pytest.mark.many_cases
@pytest.mark.parametrize(
    "settings",
    [
        (),
        ("training.accumulate=3", "data.workers=1"),
        ("training.reproducible=true",),
        ("training.checkpoint_activations=true",),
        ("parallel.shard=optimizer",),
        ("parallel.shard=gradients",),
        ("parallel.shard=parameters",),
        ("parallel.strategy=central",),
        ("parallel.strategy=parameter_server",),
        ("parallel.tensor=2",),
        ("parallel.pipeline=2",),
        ("parallel.pipeline=2", "parallel.shard=parameters", "training.checkpoint_activations=true"),
    ],
    ids=" ".join,
)
def test_a_task_equals_one_process(group, folder, settings):
    assert_same(fit(Words(), folder, "training.clip_norm=0.5", *on(group.size, *settings)), plain(Words()))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("setting", ["data.workers=1", "training.checkpoint_activations=true", "parallel.pipeline=2"])
def test_reproducible_steps_on_more_ranks_than_micro_batches(group, folder, setting):
    settings = "training.reproducible=true", "training.micro_batches=1", *on(group.size, setting)
    assert_same(fit(Words(), folder, "training.clip_norm=0.5", *settings), plain(Words()))


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "words",
    [
        "parallel.shard=parameters training.accumulate=2 training.dtype=float32 training.precision=bf16_mixed",
        "parallel.pipeline=2 parallel.schedule=zero_bubble",
    ],
)
def test_split_inputs_of_blocks_change_no_bit(group, folder, words):
    tensor = 2 if group.size % 2 == 0 else group.size
    settings = [f"parallel.tensor={tensor}", "training.checkpoint_activations=true"]
    if "pipeline" not in words or group.size == 2 * tensor:
        settings += words.split()
    whole = fit(Words(dropout=0.3), folder / "whole", *settings)
    split = fit(Words(dropout=0.3), folder / "split", *settings, "parallel.split_block_inputs=true")
    torch.testing.assert_close(dict(split[0]), dict(whole[0]), rtol=0, atol=0)


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "settings",
    [
        ("parallel.strategy=gossip",),
        ("parallel.strategy=local_sgd",),
        ("parallel.strategy=hogwild",),
        ("parallel.strategy=parameter_server", "parallel.consistency=asynchronous"),
        ("parallel.strategy=parameter_server", "parallel.dedicated_servers=true"),
        ("parallel.compression=int8",),
        ("parallel.balance=measured",),
        ("training.dtype=float32", "training.precision=bf16_mixed"),
        ("training.dtype=float32", "training.precision=fp16_mixed"),
    ],
    ids=" ".join,
)
def test_a_task_learns_with_the_other_strategies_and_is_continued(folder, settings):
    class OnTrainingData(Words):
        def datasets(self):
            return TRAIN, TRAIN

    losses = [fit(OnTrainingData(), folder, *settings, f"training.epochs={n}")[1]["test_loss"] for n in (1, 12)]
    assert losses[1] < losses[0] - 0.1


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("parallel.shard=parameters", "parallel.pipeline=2"),
        ("parallel.tensor=2", "training.checkpoint_activations=true"),
    ],
)
def test_dropout_and_a_scheduler_go_on_with_another_mesh(group, on_ranks, folder, first, second):
    with pytest.raises(SystemExit, match="75"):
        fit(Scheduled(StopAt(3), dropout=0.3), folder / "stopped", *on(group.size, first))
    assert json.loads((folder / "stopped" / "summary.json").read_text())["steps"] == 4
    for part in on_ranks(2):
        others = ("parallel.shard=none", "parallel.tensor=1", *on(part.group.size, second))
        found = fit(Scheduled(dropout=0.3), folder / "stopped", *others)
    for _ in on_ranks(1):
        assert_same(found, fit(Scheduled(dropout=0.3), folder / "whole"))
        assert found[1]["test_loss"] != pytest.approx(fit(Scheduled(), folder / "without")[1]["test_loss"])


@pytest.mark.most_ranks(2)
def test_a_scheduler_is_that_of_one_process(folder):
    assert_same(fit(Scheduled(), folder, "training.clip_norm=0.5"), plain(Scheduled()))


class Patience(hpctrain.Callback):
    def __init__(self):
        self.losses = []

    def on_evaluate(self, run, model, metrics):
        self.losses.append(metrics["test_loss"])
        run.log(norm=hpctrain.predict(model, torch.ones(1, 2, dtype=torch.int64)).norm())
        if len(self.losses) == 3 and run.world.rank == run.world.size - 1:
            run.stop()

    def state_dict(self):
        return {"losses": self.losses}

    def load_state_dict(self, state):
        self.losses = state["losses"]


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("setting", ["parallel.shard=parameters", "parallel.pipeline=2"])
def test_a_callback_keeps_its_state_and_ends_the_run(group, folder, setting):
    settings = ("training.epochs=9", *on(group.size, setting))
    with pytest.raises(SystemExit):
        fit(Words(Patience(), StopAt(5)), folder, *settings)
    for _ in range(2):
        fit(Words(patience := Patience()), folder, *settings)
        summary = json.loads((folder / "summary.json").read_text())
        assert (summary["status"], summary["steps"], len(patience.losses)) == ("completed", 9, 3)
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert [line["step"] for line in lines if "norm" in line] == [3, 6, 9]


class Wave(hpctrain.Task):
    """u'' = -u, whose loss calls the model."""

    def model(self):
        return nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Linear(8, 1))

    def datasets(self):
        points = torch.linspace(0, 1, 7)[:, None]
        return points, points

    def step(self, model, batch):
        x = batch.clone().requires_grad_()
        u = model(x)
        (slope,) = torch.autograd.grad(u.sum(), x, create_graph=True)
        return (torch.autograd.grad(slope.sum(), x, create_graph=True)[0] + u).square()


@pytest.mark.parametrize("shard", ["none", "parameters"])
def test_a_step_may_differentiate_the_model(folder, shard):
    found = fit(task := Wave(), folder, "optimizer.name=sgd", "optimizer.lr=0.1", f"parallel.shard={shard}")
    torch.manual_seed(0)
    model, points = task.model().double(), task.datasets()[0].double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        optimizer.zero_grad()
        task.step(model, points).mean().backward()
        optimizer.step()
    assert_same(found, (model.state_dict(), {"test_loss": task.step(model, points).mean().item()}))


class Images(hpctrain.Task):
    def model(self):
        return nn.Sequential(nn.Conv2d(1, 2, 3, padding=1), nn.Tanh(), nn.Conv2d(2, 1, 3, padding=1))

    def datasets(self):
        images = torch.utils.data.TensorDataset(torch.randn(9, 1, 8, 8), torch.randn(9, 1, 8, 8))
        return images, images

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().flatten(1).mean(1)


@pytest.mark.mpi(min_size=2)
def test_images_are_divided(group, on_ranks, folder):
    found = fit(Images(), folder / "divided", *on(group.size, "parallel.domain=2"))
    for _ in on_ranks(1):
        assert_same(found, fit(Images(), folder / "whole"))


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_divided_images_keep_the_targets_that_collate_has_mixed(on_ranks, folder):
    class Mixed(Images):
        def collate(self, samples):
            share = torch.rand(())
            return [share * x + (1 - share) * x.flip(0) for x in torch.utils.data.default_collate(samples)]

        def model(self):
            return nn.Sequential(super().model(), nn.AdaptiveAvgPool2d(1))

    found = fit(Mixed(), folder / "divided", "parallel.domain=2")
    for _ in on_ranks(1):
        assert_same(found, fit(Mixed(), folder / "whole"))


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("setting", ["parallel.shard=none", "parallel.shard=parameters", "parallel.pipeline=2"])
def test_a_sample_whose_loss_is_no_number_is_named_or_skipped(group, folder, setting):
    class Poisoned(Words):
        def loss(self, outputs, batch):
            terms = super().loss(outputs, batch)
            is_bad = torch.tensor([row[row > 0].tolist() == TRAIN[5][1:].tolist() for row in batch["next"]])
            return {**terms, "first": terms["first"] / ~is_bad}

    with pytest.raises(hpctrain.NonFiniteLossError, match=r"index 5 of the list"):
        fit(Poisoned(), folder / "stop", *on(group.size, setting))
    weights, _ = fit(Poisoned(), folder / "skip", "training.on_nan=skip", *on(group.size, setting))
    assert all(tensor.isfinite().all() for tensor in weights.values())


class Transformed:
    def __init__(self, subset):
        self.subset = subset

    def __len__(self):
        return len(self.subset)

    def __getitem__(self, index):
        return self.subset[index]


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(40.0))


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(
    ("data", "options", "name"),
    [
        (Subset(Subset(torch.arange(40.0), range(3, 40)), torch.arange(4, 30)), {}, "index 21 of the Tensor"),
        (Subset(torch.arange(40.0), range(3, 40)), {"sampler": range(30, 0, -1)}, "index 21 of the Tensor"),
        (Numbers(), {}, "sample 21 of the Numbers in this epoch"),
        (
            ConcatDataset([torch.zeros(4), Transformed(Subset(torch.arange(40.0), range(3, 40)))]),
            {},
            r"22 .* 18 of the Transformed in its datasets\[1\], whose Subset leads to index 21 of the Tensor",
        ),
    ],
    ids=["subsets", "sampler", "stream", "wrappers"],
)
def test_such_a_sample_has_its_number_in_the_users_data(group, folder, data, options, name):
    class Pole(hpctrain.Task):
        def model(self):
            return nn.Linear(1, 1)

        def datasets(self):
            return data, None

        def inputs(self, batch):
            return batch[:, None]

        def loss(self, outputs, batch):
            return outputs[:, 0] / (batch - 21)

    if options:
        Pole.loader_options = lambda self, dataset: options
    with pytest.raises(hpctrain.NonFiniteLossError, match=name):
        hpctrain.fit(Pole(), *QUIET, "training.max_steps=4", f"run.dir={folder}")


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(
    ("methods", "settings", "message"),
    [
        ({"loss": lambda _, outputs, batch: outputs.mean()}, (), r'shape \(\) for 2 samples: .* reduction="none"'),
        ({"loss": lambda _, outputs, batch: {"a": outputs}}, (), r"shape \(2, \d, 11\) as a for 2 samples"),
        ({"weights": lambda _, batch: {"word": torch.ones(2)}}, (), 'weights for "word", but there are only words'),
        ({"metrics": lambda *_: {"step": torch.ones(2)}}, (), 'a value called "step"'),
        ({"datasets": lambda _: TRAIN}, (), r"return \(training, validation\)"),
        ({"inputs": hpctrain.Task.inputs}, (), r"needs a method inputs\(self, batch\)"),
        ({"callbacks": lambda _: [print]}, (), "derived from hpctrain.Callback"),
        ({}, ("optimizer.lr=0.5",), "optimizer.lr has no effect, because the task Bad defines optimizer"),
        ({}, ("model.kind=mlp",), "model.kind has no effect"),
    ],
)
def test_bad_tasks_are_refused_on_all_ranks(folder, methods, settings, message):
    with pytest.raises(hpctrain.InputError, match=message):
        fit(type("Bad", (Words,), methods)(), folder, *settings)


@pytest.mark.most_ranks(2)
def test_a_task_needs_no_module_that_can_be_imported(folder):
    fit(type("Loaded", (Words,), {"__module__": "<run_path>"})(), folder, "training.max_steps=1")
    assert json.loads((folder / "job.json").read_text())["task"]["factory"] == "__main__:Loaded"


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_classes_are_divided_also_for_a_metric(folder):
    class Divided(Words):
        def model(self):
            net = Net(0.0)
            net.tensor_placements = lambda: {**Net.tensor_placements(net), "head": hpctrain.classes()}
            return net

        def loss(self, outputs, batch):
            words = hpctrain.cross_entropy(outputs, batch["next"], ignore_index=0, reduction="none")
            return {"words": words.sum(1), "first": words[:, 0]}

    assert_same(fit(Divided(), folder, "training.clip_norm=0.5", "parallel.tensor=2"), plain(Divided()))


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("axis", ["pipeline", "tensor"])
@pytest.mark.many_cases
def test_weights_in_float64_are_allocated_after_the_division(folder, axis):
    class Wide(Words):
        def model(self):
            net = Net(0.0)
            net.blocks = nn.ModuleList(
                nn.Sequential(nn.Linear(6, 50_000), nn.Tanh(), nn.Linear(50_000, 6)) for _ in "ab"
            )
            return net

        def optimizer(self, model):
            self.num_deferred = len(without_memory(model))
            return torch.optim.SGD(model.parameters(), 0.01)

    found = fit(task := Wide(), folder, "training.clip_norm=0.5", f"parallel.{axis}=2")
    assert task.num_deferred >= 4
    assert_same(found, plain(Wide()))


@pytest.mark.most_ranks(2)
def test_fit_tells_how_a_script_is_continued(folder):
    result = hpctrain.fit(Words(), *QUIET, "training.max_steps=1", f"run.dir={folder}")
    advice = json.loads(RunDir(result.dir).begin.read_text())["how_to_continue"]
    assert advice == "the same command, with HPCTRAIN_SETTINGS=run.resume=auto"


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_a_model_without_placements_is_told_the_method_to_add(group, folder, monkeypatch):
    monkeypatch.delattr(Net, "tensor_placements")
    with pytest.raises(hpctrain.ModelError, match=r"a Net does not define .* def tensor_placements\(self\)"):
        fit(Words(), folder, f"parallel.tensor={group.size}")


def test_each_batch_of_an_evaluation_begins_without_dropout_and_is_read_with_autograd(folder):
    modes, reads = [], []

    class MonteCarlo(Words):
        def collate(self, samples):
            reads.append(torch.is_grad_enabled())
            return super().collate(samples)

        def model(self):
            self.net = super().model()
            return self.net

        def inputs(self, batch):
            if not torch.is_grad_enabled():
                modes.append(self.net.training)
                self.net.train()
            return super().inputs(batch)

        def datasets(self):
            return TRAIN, TEXTS[:24]

    hpctrain.fit(MonteCarlo(), *QUIET, "training.max_steps=1", "run.checks=false", f"run.dir={folder}")
    assert modes[-3:] == [False] * 3
    assert reads[-3:] == [True] * 3


def test_a_callback_finds_the_mean_of_the_epoch_so_far(folder):
    losses, means = [], []

    class Watch(hpctrain.Callback):
        def on_step(self, run, model, metrics):
            losses.append(metrics["first"])
            means.append(run.final["train_first"])

    hpctrain.fit(Words(Watch()), *QUIET, "training.max_steps=2", "run.checks=false", f"run.dir={folder}")
    assert means == pytest.approx([losses[0], sum(losses) / 2])
