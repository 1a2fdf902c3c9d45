"""The fields of a checkpoint's state.json.

Stored keys never change. A field that gets another form gets a step in `migrations/state.py`.
"""

from __future__ import annotations

from typing import Any, TypedDict

Entry = dict[str, Any]
"""The entry of one feature, whose module describes it."""


class CheckpointState(TypedDict, total=False):
    """Plain numbers and strings. Which fields are there depends on the kind of run, and on its features."""

    # All runs
    step: int
    seed: int
    world_size: int
    strategy: str
    run: Entry  # copies of identity.json and job.json, and the notes so far; early releases have none
    tracked: Entry  # `run/saving/tracked_format.py`
    privacy: Entry

    # Jobs: the position in the data, which a resume must keep
    batch_size: int
    samples: int
    optimizer: str
    shuffle: bool
    drop_last: bool
    order: str
    chunk_order: str
    lanes: int  # a checksum of the order of chunks
    split: str
    split_column: str
    split_seed: int
    test_fraction: float

    # Jobs: the data, and those of their settings that have an effect on the inputs
    data: Entry  # their fingerprint; the first release has none
    test_data: str  # that of the validation data; a private run has none
    preparation: Entry
    features: list[str]
    categories: list[str]
    target: str
    scale: float
    normalize: str
    normalize_per: str
    normalize_targets: str
    channels: str

    # Jobs: the layout, on which the state of single ranks depends
    cut: str
    nodes: list[Any]
    node_sums: bool
    channels_last: list[str]
    chunk_ends: list[int]  # of a pipeline
    chosen: Entry  # by parallel.strategy=auto

    # Jobs: progress and metrics
    epoch: dict[str, float | str]  # the sums of this epoch's metrics
    is_ended: bool
    logged: Entry
    comparable_after: int
    loss_changes: str
    early_stopping: Entry
    plateau: Entry
    lr_factor: float
    replicas_of_rate: int  # the factor of schedule.scale_lr=linear

    # Jobs: the model
    pretrained: Entry
    frozen_base: Entry
    unfreezing: Entry
    canary: Entry

    # Unchanged scripts
    trainer: str
    trainer_epoch: int
    epochs_done: float
    doubts: list[str]
    optimizer_options: Entry  # `OptimizerEdits.recorded`
    library_folders: dict[str, dict[str, int]]  # for each folder that a library has written, the sizes of its files
    library_checksums: Entry  # "format", and "sha256" with the same folders and files

    # Checks. The last rank of a pipeline has its own fingerprints, with the suffix "_of_rank_N".
    fingerprints: Entry
    changed_attributes: dict[str, int]  # what earlier tasks have instead; only the live objects can convert them
    sample_digests: Entry
    validation_digest: Entry

    # Snapshots in memory and supervised runs
    last_checkpoint: list[Any]
    step_seconds_since: list[float]

    # Horovod's elastic state
    commit: Any
