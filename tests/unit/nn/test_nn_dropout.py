from __future__ import annotations

import numpy as np
import pytest

from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.nn_shared_dropout import with_shared_dropout
from hpctrain.nn.dropout import Dropout, key_dropout
from hpctrain.nn.gradient_check import check_gradients
from hpctrain.nn.linear import Linear
from hpctrain.nn.sequential import Sequential

IDS = np.arange(100, 140)
X = np.ones((40, 3, 50))


def keyed(name: str = "dropout0", seed: int = 1, epoch: int = 0, ids: np.ndarray = IDS, p: float = 0.3) -> Dropout:
    layer = Dropout(np, p, seed=seed, name=name)
    key_dropout(Sequential([Sequential([layer])]), epoch, ids)
    return layer


def test_it_drops_its_share_and_keeps_the_mean() -> None:
    output = keyed().forward(X)
    assert set(np.unique(output)) == {0, 1 / (1 - 0.3)}
    assert abs((output == 0).mean() - 0.3) < 0.03


def test_backward_drops_the_same() -> None:
    layer = keyed()
    output = layer.forward(X)
    np.testing.assert_array_equal(layer.backward(np.ones_like(X)), output)


def test_the_mask_depends_on_seed_name_epoch_and_sample() -> None:
    output = keyed().forward(X)
    np.testing.assert_array_equal(keyed().forward(X), output)
    for other in (keyed(seed=2), keyed(name="dropout1"), keyed(epoch=1), keyed(ids=IDS + 40)):
        same = (other.forward(X) == output).mean()
        assert abs(same - (0.3**2 + 0.7**2)) < 0.03, "as often equal as independent masks are"


def test_the_mask_does_not_depend_on_who_computes_which_samples() -> None:
    whole = keyed().forward(X)
    for cut in (slice(0, 13), slice(13, 13), slice(13, 40)):
        np.testing.assert_array_equal(keyed(ids=IDS[cut]).forward(X[cut]), whole[cut])


def test_in_use_nothing_is_dropped_and_no_key_is_needed() -> None:
    layer = Dropout(np, 0.3, seed=0, name="dropout")
    layer.eval()
    assert layer.forward(X) is X
    assert layer.backward(X) is X


def test_a_share_of_0_needs_no_key() -> None:
    assert Dropout(np, 0.0, seed=0, name="dropout").forward(X) is X


def test_float32_stays_float32() -> None:
    assert keyed().forward(X.astype("float32")).dtype == "float32"


@pytest.mark.parametrize(("ids", "known"), [(None, "none"), (IDS[:7], "7")])
def test_missing_ids_are_refused(ids: np.ndarray | None, known: str) -> None:
    layer = Dropout(np, 0.3, seed=0, name="dropout")
    if ids is not None:
        layer.key(0, ids)
    with pytest.raises(ValueError, match=f"got 40 samples, but has the ids of {known}: call key_dropout first"):
        layer.forward(X)


def test_models_without_dropout_can_be_keyed() -> None:
    model, x = Linear(np, 2, 2), np.ones((len(IDS), 2), np.float32)
    model.weight.value[...] = [[1, 2], [3, 4]]
    before = model.forward(x).copy()
    key_dropout(model, 0, IDS)
    np.testing.assert_array_equal(model.forward(x), before)


def test_a_layer_at_two_places_draws_two_masks() -> None:
    layer, once = keyed(), keyed().forward(X)
    first, second = layer.forward(X), layer.forward(X)
    np.testing.assert_array_equal(first, once)
    assert abs((first == second).mean() - (0.3**2 + 0.7**2)) < 0.03
    model = Sequential([layer, Sequential([layer])])
    key_dropout(model, 0, IDS)
    np.testing.assert_allclose(model.forward(X), first * second)
    np.testing.assert_allclose(model.backward(X), first * second)
    check_gradients(model, X[:3])


def test_a_layer_that_repeats_its_forward_pass_gets_the_same_mask() -> None:
    class Recomputes(Sequential):
        def _forward(self, x: np.ndarray) -> tuple[np.ndarray, object]:
            return super()._forward(x)[0], x

        def _backward(self, gradient: np.ndarray, x: np.ndarray) -> np.ndarray:
            return super()._backward(gradient, super()._forward(x)[1])

    model = Recomputes([keyed()])
    np.testing.assert_array_equal(model.forward(X), model.backward(X))


@pytest.mark.parametrize("p", [-0.1, 1])
def test_a_share_that_leaves_nothing_or_is_negative_is_refused(p: float) -> None:
    with pytest.raises(ModelError, match="p must be at least 0 and below 1"):
        Dropout(np, p, seed=0, name="dropout")


def test_a_chunk_refuses_calls_that_a_later_chunk_cannot_count() -> None:
    class Twice(Sequential):
        def _forward(self, x: np.ndarray) -> tuple[np.ndarray, object]:
            return super()._forward(super()._forward(x)[0])

    layer = keyed()
    blocks = [Twice([layer]), layer]
    chunk = with_shared_dropout(Sequential(blocks[:1]), blocks, range(1))
    with pytest.raises(ModelError, match=r"calls it 2 times, but modules\(\) yields it 1"):
        chunk.forward(X)
