"""The samples and the times of the steps of an unchanged script."""

from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from hpctrain.adopt.loader_wait import LoaderEpochs  # noqa: E402
from hpctrain.adopt.step_meter import StepMeter  # noqa: E402
from hpctrain.adopt.torch_sample_count import SampleCount  # noqa: E402


def passes_of(step):
    count = SampleCount()
    try:
        step()
    finally:
        passes = count.close()
    return passes


def network():
    return torch.nn.Sequential(torch.nn.Flatten(0, 1), torch.nn.Linear(2, 2))


def test_only_training_passes_of_the_outermost_module_count():
    model = network()
    frozen = network().requires_grad_(False)

    def step():
        frozen(torch.ones(9, 3, 2))
        with torch.no_grad():
            model(torch.ones(7, 3, 2))
        model(torch.ones(5, 3, 2))
        torch.nn.MSELoss()(model(input=torch.ones(4, 3, 2)), torch.ones(12, 2))

    assert passes_of(step) == [5, 4]


def test_a_gan_counts_its_batch_once():
    generator, critic = (torch.nn.Linear(2, 2) for _ in range(2))
    assert passes_of(lambda: critic(torch.ones(5, 2)) - critic(generator(torch.ones(5, 2)))) == [5]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "passes"), [("module", [5]), ("function", []), ("in place", [])])
def test_compiled_code_is_not_compiled_again(kind, passes):
    class Model(torch.nn.Linear):
        def forward(self, inputs):
            return inner(inputs).sin()

    def backend(graph, _):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    graphs = []
    inner = network()
    compiled = model = Model(1, 1)
    if kind == "in place":
        model.compile(backend=backend, fullgraph=True)
    else:
        compiled = torch.compile(model if kind == "module" else lambda x: model(x), backend=backend, fullgraph=True)
    inputs = torch.ones(5, 3, 2)
    compiled(inputs)
    assert passes_of(lambda: compiled(inputs)) == passes
    compiled(inputs)
    assert len(graphs) == 1


def test_steps_have_the_time_of_a_gpu_that_lags_behind_the_host(monkeypatch):
    """An event is the time at which the GPU reaches it. A step takes it 2 s, and an evaluation 100 s."""
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)
    timer = SimpleNamespace(num_restarts=0, end_step=lambda: {"data": 0.0, "other": 3.0 if queued <= 8 else 0.001})
    meter = StepMeter(SimpleNamespace(timer=timer))
    meter.gpu = SimpleNamespace(
        stream=lambda: None,
        record=lambda _: queued,
        has_reached=lambda event: event <= max(8, queued - 4),
        seconds=lambda first, second: second - first,
    )
    queued = 0
    seconds = []
    for step in range(14):
        queued += 2
        if step == 8:
            queued += 100
            timer.num_restarts += 1
        seconds.append(meter.end_step(0)["other"])
    assert seconds == [3] * 6 + [2] * 8


@pytest.mark.parametrize("validates_with_gradients", [False, True])
def test_passes_over_the_training_loader_are_epochs(validates_with_gradients):
    epochs, seen = LoaderEpochs(), []

    def batches_of(length):
        batches = iter(torch.utils.data.DataLoader(range(length)))
        if seen:  # loaders are followed from the first step on
            epochs.on_pass(None, batches)
        for batch in batches:
            epochs.on_batch(batches, batch)
            yield int(batch)

    for _ in range(3):
        for index in batches_of(6):
            if index % 2:
                epochs.end_step()
                seen.append(epochs.epoch)
                with torch.set_grad_enabled(validates_with_gradients):
                    list(batches_of(5))
    assert seen == [0, 0, 0, 1, 1, 1, 2, 2, 2]
    assert epochs.steps_per_epoch == 3
