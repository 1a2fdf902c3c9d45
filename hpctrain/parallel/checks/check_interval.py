"""Which batches the ranks of a replica compare."""

from hpctrain.parallel.checks.rehearsed import is_rehearsed

_FIRST_CALLS = 2
_INTERVAL = 100


def is_check_due(num_calls: int) -> bool:
    """Only the first batches and every hundredth are compared, so that other steps send nothing and wait for no GPU.

    A rehearsal compares all batches.
    """
    return num_calls <= _FIRST_CALLS or num_calls % _INTERVAL == 0 or is_rehearsed()


def next_check(num_calls: int) -> int:
    """The first later call for which `is_check_due`."""
    return num_calls + 1 if is_check_due(num_calls + 1) else (num_calls // _INTERVAL + 1) * _INTERVAL
