"""Which batches the ranks of a replica compare."""

_FIRST_CALLS = 2
_INTERVAL = 100


def is_check_due(num_calls: int) -> bool:
    """Only the first batches and every hundredth are compared, so that other steps send nothing and wait for no GPU."""
    return num_calls <= _FIRST_CALLS or num_calls % _INTERVAL == 0
