"""What an export must say about the outputs of a checkpoint's model."""

from __future__ import annotations

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.data.preparation_file import from_state
from hpctrain.data.saved_preparation import SavedPreparation


def has_standard_targets(checkpoint: Checkpoint) -> bool:
    """Whether its model has learned values in units of their deviation. Raises DataError."""
    if "preparation" not in checkpoint.state:
        return False
    arrays = from_state(checkpoint.state["preparation"], str(checkpoint.path))
    return SavedPreparation(arrays, {}, is_resumed=False).has_standard_targets
