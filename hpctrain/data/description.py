"""The rows of a job's header that say what is done to the inputs, and where the validation data come from."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.base.formatting import listed
from hpctrain.data.sources.channels import ChannelsFirst
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.source import Source
from hpctrain.data.transform import Transform

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

NO_VALIDATION = "none"
_CHOSEN = {
    "random": "at random",
    "stratified": "at random within each class",
    "group": 'in whole groups of "{column}"',
    "time": 'as the latest by "{column}"',
}


def describe_inputs(transform: Transform, source: Source) -> str:
    """What happens to a sample between its file and the model, in that order."""
    steps = []
    if source.words:
        steps.append(f"the words of {shown(source.words)} as columns of 0 and 1")
    if isinstance(source, ChannelsFirst):
        steps.append("channels moved to the front")
    if transform.fill is not None:
        steps.append("missing values replaced by the mean")
    if transform.dtype.kind == "i":
        steps.append("tokens, as they are" if source.is_tokens else "ids, as they are")
    elif transform.shift is not None:
        steps.append("standardised to mean 0 and deviation 1 (data.normalize)")
    elif transform.divisor is not None and np.any(transform.divisor != 1):
        steps.append(f"divided by {transform.divisor:g} (data.scale)")
    else:
        steps.append("not scaled")
    return f"{', '.join(steps)}; {transform.dtype}, shape {[*transform.shape]}"


def describe_validation(settings: Data, sources: Sequence[Source], num_samples: int) -> str:
    """`sources`: that of all samples, or those of the training and of the `num_samples` validation samples."""
    if not num_samples:
        return NO_VALIDATION
    if len(sources) == 1:
        chosen = _CHOSEN[settings.split].format(column=settings.split_column)
        if settings.source in ("stdlib", "functions"):
            chosen = "in whole files"
        return f"held out from the data {chosen} (data.test_fraction={settings.test_fraction:g})"
    stored = sources[1].as_stored()
    features, target = stored.arrays
    if names := [name for name in (*features, target) if name]:
        return f"{listed(names)} in {stored.name}"
    return stored.name if settings.test_path else f"the test set of {stored.name}"
