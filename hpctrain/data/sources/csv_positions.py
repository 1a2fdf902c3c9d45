"""Names the columns of a CSV file without a header after those of the training data, by their number."""

from __future__ import annotations

from hpctrain.data.sources.names import not_among, shown, target_columns
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError


def names_by_position(options: SourceOptions, counts: range, where: str) -> list[str]:
    """The columns of `options.trained_columns` that a file has: all, all but the target, or only those in use.

    `counts`: the numbers of columns that it may have, because empty ones at the end may be padding. Raises DataError.
    """
    trained = [*options.trained_columns]
    inputs = {*options.features, *options.categories}
    targets = target_columns(options.trained_target, trained)
    layouts = [trained, [name for name in trained if name in inputs or name in targets]]
    if options.targets != "read":
        layouts[1:] = [not_among(trained, targets), [name for name in trained if name in inputs]]
    fitting = [names for names in layouts if len(names) in counts]
    advice = "or add a header with these names and set data.header=true"
    if not fitting:
        others = "only the inputs and the target" if options.targets == "read" else "all but the target"
        raise DataError(
            f"{where} has no header and {counts[0]:,} columns, but the training data have {len(trained):,} "
            f"({shown(trained)}): give it these, or {others}, {advice}"
        )
    for names in fitting[1:]:
        if options.trained_shape and options.trained_target and names != fitting[0][: len(names)]:
            raise DataError(
                f"{where} has no header and its last column is empty, so it may have the columns "
                f"{shown(fitting[0])} or {shown(names)}: remove the separators at the ends of its lines, {advice}"
            )
    return fitting[0]
