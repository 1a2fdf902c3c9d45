"""Changes to the backbone of a classifier: frozen weights, and another size of images."""

from __future__ import annotations

from math import isqrt
from typing import Any

import torch
from torch.nn.functional import interpolate

from hpctrain.errors import SettingsError
from hpctrain.pretrained.torch_lazy_tensor import values_of
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase


def freeze_statistics(model: Any) -> None:
    """Keep the running statistics of the backbone's BatchNorm layers as they are."""
    for layer in model.base_model.modules():
        if isinstance(layer, BatchNormBase):
            layer.eval()


def freeze_backbone(model: Any, new: set[str]) -> None:
    """Freeze all but the head, and the `new` weights, which are random."""
    backbone = {*model.base_model.parameters()}
    for name, weights in model.named_parameters():
        if weights in backbone and name not in new:
            weights.requires_grad = False
    freeze_statistics(model)


def resize_processor(processor: Any, side: int) -> None:
    """Let an image processor return squares with this side. Raises SettingsError."""
    from PIL import Image

    def shape() -> tuple[int, ...]:
        return tuple(processor(Image.new("RGB", (64, 64)), return_tensors="pt")["pixel_values"].shape[2:])

    present = shape()[-1]
    for name in ("size", "crop_size"):  # their ratio decides how much of an image is cut off
        sizes = getattr(processor, name, None) or {}
        scaled = {key: round(length * side / present) for key, length in dict(sizes).items() if length}
        if scaled:
            setattr(processor, name, type(sizes)(**scaled))
    if shape() != (side, side):
        raise SettingsError(f"data.image_size is {side}, but a {type(processor).__name__} cannot take it: omit it")


def resize_config(config: Any, side: int) -> tuple[int, int] | None:
    """Set the size of images. Return the patches along a side before and after, if any. Raises SettingsError."""
    vision = getattr(config, "vision_config", config)
    before, patch = getattr(vision, "image_size", None), getattr(vision, "patch_size", None)
    if before is not None:
        vision.image_size = side
    if not isinstance(before, int) or not isinstance(patch, int):
        return None
    if side % patch:
        raise SettingsError(f"data.image_size is {side}, but must be a multiple of the model's patches of {patch}")
    return before // patch, side // patch


def resized_positions(name: str, stored: torch.Tensor, patches: tuple[int, int] | None) -> torch.Tensor:
    """Interpolate a stored tensor if it has the position embeddings of patches, after those of class tokens."""
    if not patches or "position_embedding" not in name or stored.ndim < 2 or patches[0] == patches[1]:
        return stored
    before, after = patches
    if isqrt(stored.shape[-2]) != before:
        return stored
    rows = values_of(stored).flatten(0, -2)
    grid = rows[-(before**2) :].T.reshape(1, -1, before, before)
    grid = interpolate(grid, (after, after), mode="bicubic")
    return torch.cat([rows[: -(before**2)], grid.flatten(2)[0].T]).reshape(*stored.shape[:-2], -1, rows.shape[1])
