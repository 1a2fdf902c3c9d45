"""`training.cuda_graph`: which jobs make the same calls to their GPU in every step, as a CUDA graph would need.

No step is replayed from a graph yet, because no real GPU has run a capture.
"""

from __future__ import annotations

from hpctrain.job.settings import Job


def why_not_replayable(job: Job, is_plain: bool, num_passes: int) -> str:
    """What keeps a job on a GPU from using `ReplayableEngine`; empty if nothing does.

    `is_plain` and `num_passes` are those of the `Plan`. The answer must not depend on `training.cuda_graph`, because
    that setting may not change a result.
    """
    training, optimizer = job.training, job.optimizer
    obstacles = {
        "CuPy cannot capture matrix products": job.model.engine != "torch",
        "the model is not built in": job.has_own_model,
        "the loss is not built in": job.has_own_loss,
        "the job has differential privacy": job.privacy.is_on,
        "training.reproducible is true": training.reproducible,
        # Other strategies communicate, or compute on the host, within a step.
        "the job does not use plain data parallelism": not is_plain,
        "a step has several micro-batches": num_passes > 1,
        # These three compute the keys of dropout on the host, and a replay would repeat them.
        "training.dropout_masks is by_sample": not job.allows_masks_by_pass,
        "training.compile is true": training.compile,
        "training.checkpoint_activations is true": training.checkpoint_activations,
        # Only torch's fused updates read the learning rate from a tensor on the GPU, and only as float32.
        f"torch has no fused update for {optimizer.name} on GPUs": "gpu" not in optimizer.facts.fused_on,
        "training.dtype is float64": training.dtype == "float64",
    }
    return next((reason for reason, applies in obstacles.items() if applies), "")


def describe_replay(job: Job, is_plain: bool, num_passes: int) -> str:
    """The line of the header on a GPU."""
    reason = why_not_replayable(job, is_plain, num_passes) or "no real GPU has confirmed that yet"
    if job.training.cuda_graph is False:
        reason = "training.cuda_graph is false"
    return f"steps are not replayed, because {reason}"
