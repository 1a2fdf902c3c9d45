"""The settings that are known to be safe with differential privacy. All others are refused."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from hpctrain.job.problem import Problem
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.job.unused import default_of, is_set, value_in_words

_WHOLE = "a rank needs the whole gradient of a sample to clip it"
_EXACT = "the noise only protects the exact sum of all gradients"
_STATISTICS = "statistics of the samples would be used and stored without noise"
_JOINED = "one record would shift the samples of all later ones"
_UNKNOWN = "it is not known to be safe; omit it"

# With any value of these, a record changes only its own gradient, and nothing else that a run writes. Some only have
# an effect with a value that is refused below. `train/torch_private_records.py` checks the data themselves.
_SAFE_KEYS = {
    "run": "name dir device resume private group trust_dir seed local_ranks threads log_every progress curves "
    "trace count_flops stage stage_dir stage_keep metrics_to match_by_order compat silence checks kernels",
    "task": "factory options",
    "data": "path test_path test_fraction test_split split_seed features target categories header delimiter "
    "legacy_records decimal encoding skip_lines netcdf shape channels scale normalize_per partition changed "
    "prefetch workers retries timeout_seconds grid context text max_tokens chat_template cache_dir "
    "text_pair mask_fraction augment shrink_to image_size ignore split_column time_format digits_as_dates "
    "missing_marks unseen_categories decoded_copy shuffle_bytes chunk_order history series legacy_files legacy_netcdf "
    "other_regions dimensions select test_select anomalies future_forcings bounds legacy_reading legacy_partition",
    "model": "factory pretrained pretrained_key lora options channels kernel_size norm hidden layers width heads "
    "kv_heads tied dropout noise capacity revision from_config added_tokens freeze_backbone wrap",
    "training": "epochs max_steps batch_size batch_per_rank accumulate dtype loss label_smoothing class_weights "
    "clip_norm checkpoint_activations channels_last levers dropout_masks deterministic micro_batches "
    "evaluate_every evaluate_every_steps ignored_label rollout "
    "evaluate_at_start metrics positive_class early_stopping ema initial_weights initial_weights_key new_weights",
    "optimizer": "name lr lr_factors momentum beta1 beta2 alpha eps weight_decay",
    "schedule": "name warmup_steps step_size gamma final_factor decay_steps metric mode patience scale_lr",
    "parallel": "allow_approximate trial_seconds gradient_sync data sequence_parallel tensor_communication order "
    "schedule micro_batches chunks cut check shard_group num_servers keys max_staleness locking topology "
    "mixing_matrix gossip overlap sync_every sync_growth outer_lr outer_momentum elasticity fragments "
    "compression_ratio compression_rank compression_precision error_feedback split_block_inputs",
    "comm": "algorithm tuning_file check stall_seconds stall_action thread_level verify_every verify_action "
    "bucket_bytes device_path",
    "checkpoint": "every_steps every_minutes automatic background snapshot_seconds keep keep_best best_mode backup "
    "own_save_seconds backup_keep keep_base canary encryption key_file key_command",
    "privacy": "noise epsilon delta clip_norm accountant replay public_holdout test_key",
}
SAFE = frozenset(f"{section}.{key}" for section, keys in _SAFE_KEYS.items() for key in keys.split())


@dataclass(frozen=True)
class SafeValues:
    """The values of a setting that are safe, why others are not, and the jobs in which they do no harm."""

    values: tuple[Any, ...]
    reason: str
    unless: Callable[[Job], bool] = lambda job: False


_OF_RECORDS = ("npy", "csv", "parquet", "hdf5", "idx", "cifar", "images", "jsonl", "conll")
INCLUDED_SOURCES = ("digits", "stdlib", "functions", "burgers")
"""These data are public."""

RESTRICTED: Mapping[str, SafeValues] = {
    "run.forecast": SafeValues(
        (False,), "its report has the sizes of a task's first samples; omit it", lambda job: not job.has_task
    ),
    "run.profile": SafeValues(("",), "its trace would reveal the sizes of batches; omit it"),
    "model.sync_batch_norm": SafeValues((False,), f"{_STATISTICS}; omit it"),
    "task.kind": SafeValues(
        (
            "",
            "causal_lm",
            "masked_lm",
            "seq2seq",
            "text_classification",
            "token_classification",
            "image_classification",
        ),
        _UNKNOWN,
    ),
    "data.source": SafeValues(
        (*_OF_RECORDS, *INCLUDED_SOURCES),
        f"{_JOINED}; use task.kind=causal_lm with data.packing=false, or a task with a sample for each record",
        lambda job: job.data.source == "text" and job.task.kind in ("causal_lm", "masked_lm"),
    ),
    "data.packing": SafeValues(
        (False,),
        f"{_JOINED}; set data.packing=false, which makes each record or line a sample",
        lambda job: job.task.kind != "causal_lm" or (job.data.packing == "auto" and job.data.source != "text"),
    ),
    "data.mix": SafeValues(({},), "it repeats records, which would be less protected; give one corpus as data.path"),
    "data.labelled": SafeValues(
        ("auto", False), "labels that are not learned would be stored; omit it", lambda job: not job.reconstructs
    ),
    "data.normalize": SafeValues(
        ("none",),
        f"{_STATISTICS}; set data.normalize=none, and data.scale to a number that is public",
        lambda job: job.has_task or job.reads_text or job.data.source == "functions",
    ),
    "data.normalize_targets": SafeValues(("none",), f"{_STATISTICS}; omit it"),
    "data.missing": SafeValues(
        ("refuse",),
        "one record would change the imputed means, or the number and the split of the samples; remove or fill "
        "incomplete records in the file, and set data.missing=refuse",
    ),
    "data.split": SafeValues(
        ("random",), "one record would shift the split of the others; omit it, or give public data as data.test_path"
    ),
    "data.order": SafeValues(("auto", "sorted"), "each sample must be drawn independently of its chunk; omit it"),
    "data.drop_last": SafeValues((False,), "all batches are drawn alike, with random sizes; omit it"),
    "data.shuffle": SafeValues((True,), "batches must be drawn at random; omit it"),
    "model.kind": SafeValues(
        ("autoencoder", "cnn", "gan", "lstm", "mlp", "rnn", "transformer", "tree_lstm", "unet"), _UNKNOWN
    ),
    "model.engine": SafeValues(("torch",), "Opacus needs model.engine=torch"),
    "model.experts": SafeValues((1,), "the samples of a batch compete for experts; omit it"),
    "training.precision": SafeValues(("full",), f"{_EXACT}, not one that is rounded to 16 bits; omit it"),
    "training.micro_batch_tokens": SafeValues(
        (0,), "the number of passes would reveal the lengths of the samples; use training.accumulate"
    ),
    "training.tf32": SafeValues(("auto", False), "rounded norms would not bound the gradient of a sample; omit it"),
    "training.compile": SafeValues((False,), "clipping needs the inputs of each layer; omit it"),
    "training.reproducible": SafeValues((False,), "samples and noise are secret; tests have privacy.test_key"),
    "training.on_nan": SafeValues(("stop",), "skipped steps would reveal when a sample is drawn; omit it"),
    **{
        f"parallel.{axis}": SafeValues((1,), f"{_WHOLE}; omit it")
        for axis in ("pipeline", "tensor", "domain", "experts")
    },
    "parallel.shard": SafeValues(("none", "optimizer", "gradients"), f"{_WHOLE}; use parallel.shard=gradients"),
    "parallel.strategy": SafeValues(
        tuple(name for name, facts in STRATEGY_FACTS.items() if facts.is_exact), f"{_EXACT}; omit it"
    ),
    "parallel.consistency": SafeValues(("synchronous",), f"{_EXACT}; omit it"),
    "parallel.compression": SafeValues(("none",), f"{_EXACT}; omit it"),
    "parallel.dedicated_servers": SafeValues((False,), "every rank adds a part of the noise; omit it"),
    "parallel.balance": SafeValues(("equal",), "its report would reveal the sizes of batches; omit it"),
}


def check_privacy(job: Job) -> Iterator[Problem]:
    """Also for settings of the section that would silently have no effect."""
    if job.privacy.is_on:
        for section, _ in job:
            yield from _problems(job, section)
        return
    for name in (f"privacy.{key}" for key, _ in job.privacy):
        if is_set(job, name):
            text = f"{name} alone does not make training private: set privacy.epsilon or privacy.noise, or omit it"
            yield Problem((name, "privacy.epsilon", "privacy.noise"), text)


def check_private_loop(parallel: Parallel) -> list[Problem]:
    """The same for the arguments of `distribute`."""
    return [*_problems(Job(parallel=parallel), "parallel")]


def _problems(job: Job, section: str) -> Iterator[Problem]:
    for key, value in getattr(job, section):
        name = f"{section}.{key}"
        if name in SAFE:
            continue
        safe = RESTRICTED.get(name) or SafeValues((default_of(name),), _UNKNOWN)
        if value not in safe.values and not safe.unless(job):
            yield Problem((name,), f"{name}={value_in_words(job, name)} cannot be combined with privacy: {safe.reason}")
