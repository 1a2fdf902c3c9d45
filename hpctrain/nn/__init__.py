"""Layers with hand-written backward passes, on NumPy or CuPy: the array module is an argument.

    from hpctrain import nn

    model = nn.Sequential([nn.Linear(np, 64, 32), nn.Tanh(np), nn.Linear(np, 32, 10)])
    nn.initialize(model, seed=0)

An array here has the shapes of torch (samples first; images are samples, channels, height, width), and a layer
has the names, the results and the gradients of its torch namesake. `Module` says how to write a layer of your own.
Names are loaded when they are first used, because jobs import single files of this package.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.base.lazy_names import lazy_getattr

if TYPE_CHECKING:
    from hpctrain.nn.activation import GELU as GELU
    from hpctrain.nn.activation import ReLU as ReLU
    from hpctrain.nn.activation import Sigmoid as Sigmoid
    from hpctrain.nn.activation import Tanh as Tanh
    from hpctrain.nn.attention import CausalAttention as CausalAttention
    from hpctrain.nn.batch_norm import BatchNorm as BatchNorm
    from hpctrain.nn.conv import Conv2d as Conv2d
    from hpctrain.nn.dropout import Dropout as Dropout
    from hpctrain.nn.dropout import key_dropout as key_dropout
    from hpctrain.nn.embedding import Embedding as Embedding
    from hpctrain.nn.embedding import Positions as Positions
    from hpctrain.nn.gradient_check import check_gradients as check_gradients
    from hpctrain.nn.initial_weights import initialize as initialize
    from hpctrain.nn.layer_norm import LayerNorm as LayerNorm
    from hpctrain.nn.linear import Linear as Linear
    from hpctrain.nn.loss import binary_cross_entropy as binary_cross_entropy
    from hpctrain.nn.loss import cross_entropy as cross_entropy
    from hpctrain.nn.loss import mean_squared_error as mean_squared_error
    from hpctrain.nn.module import Module as Module
    from hpctrain.nn.module import Parameter as Parameter
    from hpctrain.nn.pool import AvgPool2d as AvgPool2d
    from hpctrain.nn.pool import MaxPool2d as MaxPool2d
    from hpctrain.nn.pool import Upsample2d as Upsample2d
    from hpctrain.nn.recurrent import LSTM as LSTM
    from hpctrain.nn.recurrent import RNN as RNN
    from hpctrain.nn.reshape import Flatten as Flatten
    from hpctrain.nn.reshape import LastPosition as LastPosition
    from hpctrain.nn.reshape import Reshape as Reshape
    from hpctrain.nn.residual import Residual as Residual
    from hpctrain.nn.sequential import Sequential as Sequential

_FILES = {
    "Module": "module",
    "Parameter": "module",
    "Sequential": "sequential",
    "Residual": "residual",
    "Linear": "linear",
    "Conv2d": "conv",
    "MaxPool2d": "pool",
    "AvgPool2d": "pool",
    "Upsample2d": "pool",
    "ReLU": "activation",
    "GELU": "activation",
    "Tanh": "activation",
    "Sigmoid": "activation",
    "Dropout": "dropout",
    "key_dropout": "dropout",
    "LayerNorm": "layer_norm",
    "BatchNorm": "batch_norm",
    "Embedding": "embedding",
    "Positions": "embedding",
    "CausalAttention": "attention",
    "RNN": "recurrent",
    "LSTM": "recurrent",
    "Flatten": "reshape",
    "Reshape": "reshape",
    "LastPosition": "reshape",
    "cross_entropy": "loss",
    "binary_cross_entropy": "loss",
    "mean_squared_error": "loss",
    "initialize": "initial_weights",
    "check_gradients": "gradient_check",
}

__all__ = [*_FILES]
__getattr__ = lazy_getattr(__name__, _FILES)


def __dir__() -> list[str]:
    return __all__
