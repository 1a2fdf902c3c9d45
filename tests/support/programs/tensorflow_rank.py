"""One rank of test_tensorflow.py: TensorFlow and Keras learn on all ranks what one process learns of all samples."""

from __future__ import annotations

from typing import Any

import keras
import numpy as np
import tensorflow as tf

import hpctrain.compat.horovod.keras as hvd_keras
import hpctrain.compat.horovod.tensorflow as hvd

INPUTS = np.random.default_rng(0).normal(size=(48, 5)).astype(np.float32)
TARGETS = INPUTS @ np.arange(10, dtype=np.float32).reshape(5, 2)


def main() -> None:
    hvd.init()
    check_collectives()
    check_gradients()
    check_own_loop()
    check_fit()
    hvd.shutdown()


def check_collectives() -> None:
    size, own = hvd.size(), tf.constant([1.0, 2.0]) * (hvd.rank() + 1)
    total = np.array([1.0, 2.0]) * size * (size + 1) / 2
    np.testing.assert_allclose(hvd.allreduce(own, op=hvd.Sum), total)
    np.testing.assert_allclose(hvd.allreduce(own, None, "/cpu:0"), total / size)
    np.testing.assert_allclose(tf.function(hvd.allreduce)(own, average=False), total)
    half = hvd.allreduce(tf.cast(own, tf.bfloat16), op=hvd.Max)
    assert half.dtype == tf.bfloat16
    np.testing.assert_allclose(tf.cast(half, tf.float32), [size, 2 * size])
    rows = hvd.allgather(tf.fill([hvd.rank() + 1, 2], hvd.rank()))
    assert rows.numpy()[:, 0].tolist() == [rank for rank in range(size) for _ in range(rank + 1)]
    assert float(hvd.broadcast(own, root_rank=size - 1)[0]) == size
    assert hvd.broadcast_object({"rank": hvd.rank()}, 1) == {"rank": 1}
    slices = hvd.allreduce(tf.IndexedSlices(own[None], tf.constant([2]), tf.constant([4, 2])))
    np.testing.assert_allclose(tf.convert_to_tensor(slices)[2], total / size)
    problem = ""
    try:
        hvd.allreduce(tf.zeros(2 + hvd.rank()), name="uneven")
    except hvd.HorovodInternalError as error:
        problem = str(error)
    assert "rank 0: float32 (2), op=Average; rank 1: float32 (3)" in problem, problem


def check_gradients() -> None:
    own = tf.Variable([float(hvd.rank())])
    with tf.GradientTape() as tape:
        loss = (hvd.rank() + 1) * hvd.allreduce(own, op=hvd.Sum)
    assert float(tape.gradient(loss, own)[0]) == hvd.size() * (hvd.size() + 1) / 2


def new_model(seed: int) -> Any:
    keras.utils.set_random_seed(seed)
    model = keras.Sequential([keras.Input((5,)), keras.layers.Dense(8, activation="tanh"), keras.layers.Dense(2)])
    model.compile(keras.optimizers.SGD(0.05, momentum=0.9), "mse")
    return model


def whole(epochs: int) -> Any:
    model = new_model(0)
    model.fit(INPUTS, TARGETS, batch_size=16, epochs=epochs, shuffle=False, verbose=0)
    return model


def own_part(array: np.ndarray) -> np.ndarray:
    """Of each batch of 16 samples."""
    return np.concatenate([batch[hvd.rank() :: hvd.size()] for batch in np.split(array, 3)])


def assert_same(model: Any, expected: Any) -> None:
    for weight, other in zip(model.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(weight, other, rtol=1e-4, atol=1e-6)


def check_own_loop() -> None:
    model = new_model(hvd.rank())
    hvd.broadcast_variables(model.variables, root_rank=0)
    for inputs, targets in zip(np.split(own_part(INPUTS), 3), np.split(own_part(TARGETS), 3), strict=True):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(inputs) - targets))
        gradients = hvd.DistributedGradientTape(tape, num_groups=2).gradient(loss, model.trainable_variables)
        model.optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
    assert_same(model, whole(1))
    others = tf.Variable([hvd.rank()], dtype=tf.int64), tf.Variable([float(hvd.rank())])
    tf.function(lambda: hvd.broadcast_variables(others, root_rank=hvd.size() - 1))()
    assert [float(its[0]) for its in others] == [hvd.size() - 1] * 2


def check_fit() -> None:
    """Ranks begin alike here: Horovod's callback gives them the weights of one after the first batch."""
    model = new_model(0)
    model.compile(hvd_keras.DistributedOptimizer(model.optimizer), "mse")
    callbacks = [
        hvd_keras.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd_keras.callbacks.MetricAverageCallback(),
        hvd_keras.callbacks.LearningRateScheduleCallback(0.05, 1.0),
    ]
    how = {"batch_size": 16 // hvd.size(), "epochs": 2, "shuffle": False, "verbose": 0}
    history = model.fit(own_part(INPUTS), own_part(TARGETS), callbacks=callbacks, **how).history["loss"]
    assert_same(model, whole(2))
    assert hvd.allgather_object(history) == [history] * hvd.size()
    check_several_passes()
    warmup = hvd_keras.callbacks.LearningRateWarmupCallback(0.1 * hvd.size(), warmup_epochs=1, verbose=1)
    model.fit(own_part(INPUTS), own_part(TARGETS), callbacks=[warmup], **(how | {"epochs": 1}))
    assert abs(float(model.optimizer.learning_rate) - 0.1 * hvd.size()) < 1e-6


def check_several_passes() -> None:
    """Gradients of all batches are added up."""
    model, expected = new_model(0), new_model(0)
    expected.compile(keras.optimizers.SGD(3 * 0.05), "mse")
    expected.fit(INPUTS, TARGETS, batch_size=len(INPUTS), verbose=0)
    optimizer = hvd_keras.DistributedOptimizer(keras.optimizers.SGD(0.05), backward_passes_per_step=3)
    model.compile(optimizer, "mse")
    model.fit(own_part(INPUTS), own_part(TARGETS), batch_size=16 // hvd.size(), shuffle=False, verbose=0)
    assert_same(model, expected)


if __name__ == "__main__":
    main()
