"""Every optimizer, built from settings, against torch.optim step by step."""

from __future__ import annotations

from importlib import import_module
from inspect import isabstract, signature
from pkgutil import iter_modules
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import hpctrain.optim
from hpctrain.job.optimizers import OPTIMIZER_FACTS
from hpctrain.job.settings import Optimizer as Settings
from hpctrain.optim import optimizer as optimizer_module
from hpctrain.optim.build import build_optimizer, build_torch_optimizer, set_lr_factors
from hpctrain.optim.optimizer import Optimizer

NAMES = [name for name, facts in OPTIMIZER_FACTS.items() if not facts.needs_matrices]
SHAPES: dict[str, tuple[int, ...]] = {"0.weight": (7, 5), "0.bias": (7,), "2.scale": (), "3.empty": (0, 4)}


def random_arrays(seed: int, dtype: str) -> dict[str, np.ndarray]:
    random = np.random.default_rng(seed)
    return {name: np.asarray(random.standard_normal(shape), dtype) for name, shape in SHAPES.items()}


def make_parameters(dtype: str) -> list[tuple[str, Any]]:
    values, gradients = random_arrays(0, dtype), random_arrays(1, dtype)
    return [(name, SimpleNamespace(value=values[name], gradient=gradients[name])) for name in SHAPES]


@pytest.mark.parametrize("name", OPTIMIZER_FACTS)
def test_factors_make_the_steps_of_several_optimizers(name: str) -> None:
    factors = {"0.w*": 0.5, "0.*": 3.0}
    expected = make_parameters("float64")
    for key, parameter in expected:
        lr = 0.01 * {"0.weight": 0.5, "0.bias": 3.0}.get(key, 1.0)
        build_optimizer(Settings(name=name, lr=lr, weight_decay=0.1), [(key, parameter)]).step()
    ours = make_parameters("float64")
    theirs = {key: torch.nn.Parameter(torch.from_numpy(parameter.value.copy())) for key, parameter in ours}
    for key, parameter in ours:
        theirs[key].grad = torch.from_numpy(parameter.gradient)
    settings = Settings(name=name, lr=0.01, weight_decay=0.1)
    optimizer, torch_optimizer = build_optimizer(settings, ours), build_torch_optimizer(settings, theirs.values())
    set_lr_factors(optimizer, factors, ours)
    set_lr_factors(torch_optimizer, factors, [*theirs.items()])
    for group in torch_optimizer.param_groups:
        group["lr"] = 0.01 * group["lr_factor"]
    optimizer.step()
    torch_optimizer.step()
    for (key, parameter), (_, wanted) in zip(ours, expected, strict=True):
        np.testing.assert_allclose(parameter.value, wanted.value, rtol=0, atol=1e-12, err_msg=key)
        np.testing.assert_allclose(theirs[key].detach(), wanted.value, rtol=0, atol=1e-12, err_msg=key)


@pytest.mark.quick_cases(16)
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("weight_decay", [0.0, 0.05])
@pytest.mark.parametrize(("dtype", "tolerance"), [("float64", 1e-12), ("float32", 1e-6)])
@pytest.mark.parametrize("fused", [True, False])
def test_it_equals_torch_over_20_steps(
    monkeypatch: pytest.MonkeyPatch, name: str, weight_decay: float, dtype: str, tolerance: float, fused: bool
) -> None:
    monkeypatch.setattr(optimizer_module, "_BLOCK", 8)  # the largest array takes several blocks, and no whole number
    settings = Settings(name=name, lr=0.01, weight_decay=weight_decay, momentum=0.8, beta1=0.85, beta2=0.95, alpha=0.9)
    parameters = make_parameters(dtype)
    theirs = [torch.nn.Parameter(torch.from_numpy(parameter.value.copy())) for _, parameter in parameters]
    ours = build_optimizer(settings, parameters)
    optimizer = build_torch_optimizer(settings, theirs)
    if not fused:  # the readable implementation of torch is the judge of both
        optimizer.param_groups[0].update(fused=None, foreach=False)
    for step in range(20):
        ours.lr = optimizer.param_groups[0]["lr"] = 0.01 / (1 + step / 10)
        gradients = random_arrays(2 + step, dtype)
        for (key, parameter), their_parameter in zip(parameters, theirs, strict=True):
            parameter.gradient[...] = gradients[key]
            their_parameter.grad = torch.from_numpy(gradients[key].copy())
        ours.step()
        optimizer.step()
        for (key, parameter), their_parameter in zip(parameters, theirs, strict=True):
            expected = their_parameter.detach().numpy()
            np.testing.assert_allclose(parameter.value, expected, rtol=0, atol=tolerance, err_msg=f"{key} at {step}")
            np.testing.assert_array_equal(parameter.gradient, gradients[key])
            assert parameter.value.dtype == dtype


@pytest.mark.parametrize("name", NAMES)
def test_the_slots_are_torchs(name: str) -> None:
    parameters = make_parameters("float64")
    their_parameter = torch.nn.Parameter(torch.ones(3))
    their_parameter.grad = torch.ones(3)
    optimizer = build_torch_optimizer(Settings(name=name), [their_parameter])
    optimizer.step()
    theirs = {slot for slot, array in optimizer.state[their_parameter].items() if slot != "step" and array is not None}
    ours = build_optimizer(Settings(name=name), parameters).state_dict()
    assert ours.keys() == {"step"} | {f"{key}.{slot}" for key in SHAPES for slot in theirs}


@pytest.mark.parametrize("name", NAMES)
def test_parameters_without_a_gradient_are_passed_over_by_torch(name: str) -> None:
    parameter = torch.nn.Parameter(torch.ones(3))
    build_torch_optimizer(Settings(name=name), [parameter]).step()
    assert (parameter == 1).all()


@pytest.mark.parametrize("name", NAMES)
def test_torch_state_can_be_saved_and_loaded(name: str) -> None:
    def run(cut: int) -> torch.Tensor:
        parameter = torch.nn.Parameter(torch.linspace(-1, 1, 9))
        optimizer = build_torch_optimizer(Settings(name=name, lr=0.1), [parameter])
        for step in range(6):
            if step == cut:
                state = optimizer.state_dict()
                optimizer = build_torch_optimizer(Settings(name=name, lr=0.1), [parameter])
                optimizer.load_state_dict(state)
            parameter.grad = torch.cos(parameter.detach() * (step + 1))
            optimizer.step()
        return parameter.detach()

    assert torch.equal(run(cut=3), run(cut=-1))


@pytest.mark.parametrize("name", NAMES)
def test_any_cut_of_the_parameters_gives_the_same_update(name: str) -> None:
    """What lets ranks own slices: the update is element-wise, to rounding."""
    value, gradient = np.random.default_rng(0).standard_normal((2, 101))

    def run(cuts: list[slice]) -> np.ndarray:
        values = value.copy()
        parts = [(str(cut), SimpleNamespace(value=values[cut], gradient=gradient[cut])) for cut in cuts]
        optimizer = build_optimizer(Settings(name=name, weight_decay=0.1), parts)
        for _ in range(3):
            optimizer.step()
        return values

    whole = run([slice(0, 101)])
    np.testing.assert_array_equal(run([slice(0, 3), slice(3, 3), slice(3, 60), slice(60, 101)]), whole)


@pytest.mark.parametrize(("name", "fused"), [("adam", True), ("sgd", True), ("adagrad", True), ("rmsprop", None)])
def test_fused_is_asked_for_where_torch_has_it(name: str, fused: bool | None) -> None:
    optimizer = build_torch_optimizer(Settings(name=name), [torch.nn.Parameter(torch.ones(1))])
    assert optimizer.param_groups[0].get("fused") is fused


def test_adamw_decays_weights_unless_told_otherwise() -> None:
    """As torch's does; without a decay it would be adam."""
    weights = [torch.nn.Parameter(torch.ones(3))]
    decays = {name: build_torch_optimizer(Settings(name=name), weights).defaults["weight_decay"] for name in NAMES}
    assert {name for name, decay in decays.items() if decay} == {"adamw"}
    assert decays["adamw"] == torch.optim.AdamW(weights).defaults["weight_decay"]
    assert build_optimizer(Settings(name="adamw"), make_parameters("float64")).decoupled_weight_decay == 0.01
    assert build_torch_optimizer(Settings(name="adamw", weight_decay=0), weights).defaults["weight_decay"] == 0


@pytest.mark.parametrize("name", OPTIMIZER_FACTS)
def test_complex_weights_are_pairs_of_real_ones(name: str) -> None:
    pairs = torch.nn.Parameter(torch.linspace(-1, 1, 24).reshape(3, 4, 2))
    numbers = torch.nn.Parameter(torch.view_as_complex(pairs.detach().clone()))
    settings = Settings(name=name, lr=0.01, weight_decay=0.1)
    optimizers = [build_torch_optimizer(settings, [its]) for its in (pairs, numbers)]
    for step in range(3):
        pairs.grad = torch.cos(pairs.detach() * (step + 1))
        numbers.grad = torch.view_as_complex(pairs.grad.clone())
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(torch.view_as_real(numbers.detach()), pairs.detach())


def test_nesterov_without_momentum_is_plain_descent() -> None:
    parameter = torch.nn.Parameter(torch.ones(3))
    parameter.grad = torch.ones(3)
    build_torch_optimizer(Settings(name="nesterov", lr=0.25, momentum=0.0), [parameter]).step()
    assert parameter.tolist() == [0.75] * 3


def test_every_optimizer_is_in_the_table() -> None:
    defined = set()
    for module in iter_modules(hpctrain.optim.__path__):
        for name, value in vars(import_module(f"hpctrain.optim.{module.name}")).items():
            if isinstance(value, type) and issubclass(value, Optimizer) and not isabstract(value):
                defined.add(name)
    assert {*defined, "Optimizer"} == {*hpctrain.optim.__all__}, "each needs a row in hpctrain/job/optimizers.py"


@pytest.mark.parametrize("name", OPTIMIZER_FACTS)
def test_an_optimizer_lists_the_settings_that_it_takes(name: str) -> None:
    """One that is missing would be refused as without effect, while the optimizer uses its own default."""
    taken = signature(type(build_optimizer(Settings(name=name), []))).parameters.keys() & Settings.model_fields.keys()
    assert taken == {"lr", "weight_decay", *OPTIMIZER_FACTS[name].settings}


@pytest.mark.parametrize("name", ["adamw", "sgd", "muon"])
def test_vectors_can_be_spared_from_decay(name: str) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.LayerNorm(2))
    before = {key: weights.detach().clone() for key, weights in model.named_parameters()}
    optimizer = build_torch_optimizer(Settings(name=name, weight_decay=0.5, decay_vectors=False), model.parameters())
    set_lr_factors(optimizer, {"1.*": 2.0}, [*model.named_parameters()])
    for weights in model.parameters():
        weights.grad = torch.zeros_like(weights)
    optimizer.step()
    assert [key for key, weights in model.named_parameters() if not torch.equal(weights, before[key])] == ["0.weight"]
