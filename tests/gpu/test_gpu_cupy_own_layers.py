"""The examples of "NumPy and CuPy" have NumPy's losses on CuPy, and a user's own layer adds no wait for the GPU.

All cases of several ranks share one launch. On the stand-in for CuPy, they also check the order of streams, and NCCL.
"""

import numpy as np
import own_layer_cases as cases
import pytest
from gpu_ranks import GpuRanks, finish, start
from libraries import ON_STAND_IN
from support import own_layers
from support.id_models import write_sites
from support.run_files import summary

import hpctrain
from hpctrain import nn
from hpctrain.errors import ModelError
from hpctrain.job.settings import Model
from hpctrain.models.build import build_nn

pytestmark = pytest.mark.gpu

JOB = "training.dtype=float64", "training.batch_size=8", "schedule.name=constant", "data.test_fraction=0.01"
OWN = *JOB, "model.factory=own_layer:network"
CUPY, NUMPY = "model.engine=cupy", "model.engine=numpy"


@pytest.fixture(scope="module")
def ranks_without_torch(tmp_path_factory):
    """Not those of other tests, in which a `Run` would take torch's GPU."""
    ranks = GpuRanks(2, tmp_path_factory.mktemp("ranks"))
    yield ranks
    ranks.end()


@pytest.fixture
def two(cupy_library, ranks_without_torch):
    return ranks_without_torch


@pytest.fixture
def counts(cupy_library):
    """Skips a test that only counts."""
    with cases.counted() as found:
        pass
    if found.waits is None:
        pytest.skip("a real GPU does not count waits")


def test_ids_an_own_loss_and_an_own_optimizer(two, tmp_path):
    write_sites(tmp_path / "sites.npz", has_classes=True)
    job = *JOB, "data.source=npy", f"data.path={tmp_path / 'sites.npz'}", "model.factory=support.id_models:network"
    expected = two.call(cases.job, tmp_path / "numpy", *job, NUMPY, "training.max_steps=5")
    job += CUPY, "training.loss=support.own_losses:softmax", "optimizer.name=support.own_optimizers:PlainAdam"
    two.call(cases.job, tmp_path / "cupy", *job, "parallel.pipeline=2", "training.max_steps=3")
    mesh = "parallel.pipeline=1", "parallel.shard=optimizer"
    resumed = two.call(cases.job, tmp_path / "cupy", *job, *mesh, "training.max_steps=5")
    assert resumed.device.startswith("cuda")
    assert resumed.losses == pytest.approx(expected.losses, rel=1e-8)


@pytest.mark.parametrize("stages", [1, 2])
def test_a_job_resumes_on_numpy_with_the_same_losses(two, tmp_path, stages):
    expected = two.call(cases.job, tmp_path / "numpy", *OWN, NUMPY, "training.max_steps=6")
    mesh = f"parallel.pipeline={stages}"
    first = two.call(cases.job, tmp_path / "cupy", *OWN, CUPY, mesh, "training.max_steps=4")
    assert first.device.startswith("cuda")
    resumed = two.call(cases.job, tmp_path / "cupy", *OWN, NUMPY, "parallel.pipeline=1", "training.max_steps=6")
    assert len(resumed.losses) == 6
    assert resumed.losses == pytest.approx(expected.losses, rel=1e-8)
    assert resumed.last["test_loss"] == pytest.approx(expected.last["test_loss"], rel=1e-8)


def test_batch_norm_and_ties_resume_on_numpy(two, tmp_path):
    job = *JOB, "model.factory=support.own_layers:network", "model.options={middle='BatchNorm',tied=true}"
    expected = two.call(cases.job, tmp_path / "numpy", *job, NUMPY, "training.max_steps=5")
    first = two.call(cases.job, tmp_path / "cupy", *job, CUPY, "parallel.shard=optimizer", "training.max_steps=3")
    assert first.device.startswith("cuda")
    resumed = two.call(cases.job, tmp_path / "cupy", *job, NUMPY, "parallel.shard=none", "training.max_steps=5")
    assert resumed.losses == pytest.approx(expected.losses, rel=1e-8)
    assert resumed.last["test_loss"] == pytest.approx(expected.last["test_loss"], rel=1e-8)


def test_evaluate_and_load_model_read_a_job_of_two_stages(two, tmp_path, monkeypatch):
    expected = two.call(cases.job, tmp_path / "numpy", *OWN, NUMPY, "training.max_steps=3")
    two.call(cases.job, tmp_path / "cupy", *OWN, CUPY, "parallel.pipeline=2", "training.max_steps=3")
    shown = finish(start("-m", "hpctrain", "evaluate", tmp_path / "cupy", cwd=cases.EXAMPLES))
    assert f"{expected.last['test_loss']:.4f}" in shown

    monkeypatch.syspath_prepend(cases.EXAMPLES)
    images = np.linspace(0, 16, 192).reshape(3, 8, 8)
    of_cupy, of_numpy = (hpctrain.load_model(tmp_path / name).outputs(images) for name in ("cupy", "numpy"))
    np.testing.assert_allclose(of_cupy, of_numpy, rtol=1e-8)


@pytest.mark.parametrize("command", ["numpy_loop.py --algorithm ring", "numpy_stages.py --stages 2"])
def test_an_example_has_the_losses_of_numpy_and_reports_its_gpu(two, tmp_path, command):
    expected, found = (
        two.call(cases.example, tmp_path / library, *command.split(), "--library", library)
        for library in ("numpy", "cupy")
    )
    assert len(found.losses) == 12
    assert found.losses == pytest.approx(expected.losses, rel=1e-4)  # float32
    assert found.last["test_accuracy"] == pytest.approx(expected.last["test_accuracy"])
    assert (expected.device, found.device[:6]) == ("cpu", "cuda:0")
    assert "peak_gpu_bytes" not in expected.summary
    assert min(found.summary["peak_gpu_bytes"]) > 0


@pytest.mark.usefixtures("counts")
@pytest.mark.parametrize("mesh", ["training.accumulate=2", "parallel.pipeline=2"])
def test_an_own_layer_adds_no_wait_to_the_step_of_a_job(two, tmp_path, mesh):
    models = {
        "own": ["model.factory=own_layer:network"],
        "ours": ["model.factory=own_layer_cases:without_own_layer"],
        "built-in": ["model.kind=mlp", "model.hidden=[128,128]"],
    }
    waits = {
        name: two.call(cases.job, tmp_path / name, *JOB, *model, CUPY, mesh, "training.max_steps=5").waits
        for name, model in models.items()
    }
    assert waits["own"] == waits["ours"] == waits["built-in"]
    if ON_STAND_IN:  # without its NCCL, each message goes through the host
        assert waits["own"] == [1, 1]


@pytest.mark.usefixtures("counts")
@pytest.mark.parametrize("num_own_layers", [0, 3])
@pytest.mark.parametrize("micro_batches", [1, 4])
def test_a_loop_waits_only_for_its_loss(group, num_own_layers, micro_batches):
    assert cases.waits_of_loop(group, num_own_layers, {"accumulate_batches": micro_batches}) == [1]


@pytest.mark.usefixtures("counts")
@pytest.mark.parametrize("stages", [1, 2])
def test_own_layers_add_no_wait_to_a_loop_of_two_ranks(two, stages):
    options = {"accumulate_batches": 4} if stages == 1 else {"pipeline": 2, "micro_batches": 4}
    waits = two.call(cases.waits_of_loop, 3, options)
    assert waits == two.call(cases.waits_of_loop, 0, options)
    if ON_STAND_IN:  # it has NCCL. The first stage has no loss to wait for
        assert waits == ([1, 1] if stages == 1 else [0, 1])


def test_initial_weights_are_those_of_numpy(cupy_library):
    on_gpu, on_host = (own_layers.network(xp, "float32", 3, (8, 8), 10) for xp in (cupy_library.cupy, np))
    for (_, parameter), (_, expected) in zip(on_gpu.named_parameters(), on_host.named_parameters(), strict=True):
        np.testing.assert_array_equal(parameter.value.get(), expected.value, strict=True)


@pytest.mark.no_stand_in
def test_check_gradients_tells_right_from_wrong(cupy_library):
    class Doubled(own_layers.Gain):
        def _backward_weight(self, kept):
            super()._backward_weight((2 * kept[0], kept[1]))

    cupy = cupy_library.cupy
    x = cupy.asarray(np.linspace(-1, 1, 15, dtype="float32").reshape(3, 5))
    nn.check_gradients(own_layers.network(cupy, "float32", 0, (5,), 2), x)
    with pytest.raises(ModelError, match='Doubled has a wrong gradient of "gain"'):
        nn.check_gradients(Doubled(cupy, 5, "float32"), x)


@pytest.mark.no_stand_in
def test_a_factory_that_draws_from_cupy_depends_only_on_the_seed(cupy_library):
    cupy, settings = cupy_library.cupy, Model(engine="cupy", factory="own_layer_cases:drawn")

    def weights(seed):
        model = build_nn(settings, cupy, seed=seed, dtype="float64", input_shape=(64,), num_outputs=10)
        return model.named_parameters()[0][1].value.get().tolist()

    cupy.random.seed(5)
    assert weights(0) == weights(0) != weights(1)
    after_factories = cupy.random.normal(size=4).get()
    cupy.random.seed(5)
    np.testing.assert_array_equal(after_factories, cupy.random.normal(size=4).get())


def test_a_run_reports_the_gpu_of_tracked_arrays_and_keeps_the_current_one(cupy_library, tmp_path):
    cupy = cupy_library.cupy
    last, current = cupy.cuda.runtime.getDeviceCount() - 1, cupy.cuda.runtime.getDevice()
    with cupy.cuda.Device(last):
        state = {"weights": [cupy.ones(3)]}
    with hpctrain.Run("test", "run.curves=false", "run.device=cpu", dir=tmp_path) as run:
        run.track(state=state)
        for _ in run.steps(2):
            run.step()
            assert cupy.cuda.runtime.getDevice() == current
    assert cupy.cuda.runtime.getDevice() == current
    assert cases.device_in_header(tmp_path) == f"cuda:{last}"
    assert summary(tmp_path)["peak_gpu_bytes"][0] > 0
