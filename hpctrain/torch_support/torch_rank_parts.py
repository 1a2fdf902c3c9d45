"""The part of an optimizer's weights that this rank can read without communicating."""

from __future__ import annotations

from typing import Any

import torch

from hpctrain.torch_support.torch_part import TensorPart


def parts_of_rank(optimizer: Any) -> list[torch.Tensor]:
    """Of a DTensor, the local part. A stage has no values for the weights of other stages."""
    weights = (array for group in optimizer.param_groups for array in group["params"])
    own = (array for array in weights if not (isinstance(array, TensorPart) and array.is_of_other_stage))
    return [(array.to_local() if hasattr(array, "to_local") else array).detach() for array in own]
