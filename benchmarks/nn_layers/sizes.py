"""The shapes of the inputs of `nn_layers`."""

SIZES = ("small", "large", "odd")

_ROWS = (32, 64), (4096, 1024), (3001, 1777)
_IMAGES = (8, 8, 8, 8), (64, 64, 32, 32), (23, 40, 75, 53)
_SEQUENCES = (8, 16, 32), (64, 128, 256), (37, 201, 180)

# The shape for each of `SIZES`. `twins.py` derives the arguments of a layer from it.
LAYERS: dict[str, tuple[tuple[int, ...], ...]] = {
    "Linear": _ROWS,
    "Conv2d": _IMAGES,
    "Conv2d-stride-2": _IMAGES,
    "MaxPool2d": _IMAGES,
    "AvgPool2d": _IMAGES,
    "Upsample2d": _IMAGES,
    "ReLU": _ROWS,
    "GELU": _ROWS,
    "Tanh": _ROWS,
    "Sigmoid": _ROWS,
    "Dropout": _ROWS,
    "LayerNorm": _ROWS,
    "BatchNorm": _IMAGES,
    "Residual": _ROWS,
    "Flatten": _IMAGES,
    "LastPosition": _SEQUENCES,
    "Positions": _SEQUENCES,
    "Embedding": ((8, 16, 100, 32), (64, 256, 30_000, 256), (45, 501, 7001, 300)),  # and the table's rows and width
    "CausalAttention": ((4, 16, 3 * 32), (8, 512, 3 * 256), (3, 1111, 3 * 192)),
    "RNN": _SEQUENCES,
    "LSTM": _SEQUENCES,
    "cross_entropy": ((32, 10), (1024, 8192), (6007, 1001)),
    "binary_cross_entropy": _ROWS,
    "mean_squared_error": _ROWS,
}
