"""Which of `training.levers` the other settings of a job permit, and how the header names them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from hpctrain.job.settings import Job

_NEEDS = {"chunked": "labelled", "balanced": "unpadded"}


def excluded_levers(job: Job) -> dict[str, str]:
    """Return why each lever that these settings exclude is off."""
    need_padded_logits = {
        "privacy": job.privacy.is_on,
        "training.metrics": job.training.metrics,
    }
    for name, is_set in need_padded_logits.items():
        if is_set:
            return dict.fromkeys(job.training.levers, f"not with {name}")
    if job.training.compile:  # the other levers act on the head, which is in no block
        return {"unpadded": "training.compile would need a graph for each batch"}
    if job.training.reproducible or job.parallel.balance == "measured":
        return {"balanced": "training.reproducible or parallel.balance divides the batches"}
    return {}


def chosen_levers(wanted: Sequence[str], reasons: Mapping[str, str]) -> tuple[tuple[str, ...], str]:
    """Return the wanted levers against which there is no reason, and a text for the header."""
    reasons = {lever: reason for lever, reason in reasons.items() if lever in wanted}
    for lever, needed in _NEEDS.items():
        if lever in wanted and (needed in reasons or needed not in wanted):
            reasons[lever] = reasons.get(needed, f"needs {needed}")
    chosen = tuple(lever for lever in dict.fromkeys(wanted) if lever not in reasons)
    parts = [", ".join(chosen) or "none"]
    for reason in dict.fromkeys(reasons.values()):
        parts.append(f"off: {', '.join(lever for lever in reasons if reasons[lever] == reason)} ({reason})")
    return chosen, "; ".join(parts)
