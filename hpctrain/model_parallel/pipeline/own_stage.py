"""`OwnStage`: what the weights of other stages, and copies of the model, ask of this rank's `LoopStage`."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

from hpctrain.errors import ModelError

if TYPE_CHECKING:
    from hpctrain.model_parallel.pipeline.torch_finite_weights import FiniteWeights


class OwnStage(Protocol):
    """`LoopStage` describes the members."""

    finite: FiniteWeights | None

    def refuse(self, message: str) -> ModelError: ...

    def is_copy(self, module: Any) -> bool: ...

    def whole_copy(self, copy: Any, action: str, *, rank0_only: bool | None) -> AbstractContextManager[None]: ...
