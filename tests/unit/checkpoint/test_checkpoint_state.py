"""The declared fields of a checkpoint's state, and the upgrade of those of earlier releases."""

import copy
import json
import re

from support.releases import IN_ORDER, stored_runs

from hpctrain.checkpoint.state import CheckpointState
from hpctrain.migrations.state import migrated

JOB = {"step": 4, "samples": 100, "order": "chunks", "chunk_order": "mixed", "split": "time", "split_column": "day"}


def released_states():
    paths = [path for release in IN_ORDER for path in sorted(stored_runs(release).rglob("step-*/state.json"))]
    contents = (path.read_bytes() for path in paths)
    return [json.loads(content) for content in contents if content.startswith(b"{")]  # others are encrypted


def test_all_fields_of_all_releases_are_declared():
    states = released_states()
    assert len(states) > 100
    names = {re.sub(r"_of_rank_\d+", "", name) for state in states for name in migrated(state)}
    assert names - CheckpointState.__annotations__.keys() == set()


def test_an_upgrade_keeps_what_is_stored_and_is_complete_after_one_call():
    for state in released_states():
        stored = copy.deepcopy(state)
        once = migrated(state)
        assert state == stored
        assert migrated(once) == once
        assert all(once[name] == value for name, value in stored.items() if name != "sample_digests")


def test_a_job_gets_the_behaviour_from_before_a_setting_existed():
    lacking = {"order": "sorted", "split": "random", "split_column": "", "drop_last": False}
    assert migrated({"samples": 100}) == {"samples": 100, **lacking}
    assert migrated({"samples": 100, "order": "chunks"})["chunk_order"] == "lanes"
    assert migrated({**JOB, "drop_last": True}) == {**JOB, "drop_last": True}
    assert migrated({"step": 4, "seed": 1}) == {"step": 4, "seed": 1}  # a script has no such settings


def test_an_unchanged_script_has_done_the_epochs_of_its_trainer():
    state = migrated({"trainer": "Lightning", "trainer_epoch": 3})
    assert (state["epochs_done"], state["doubts"]) == (3, [])


def test_digests_of_read_samples_keep_their_lengths_and_indices():
    digests = {"format": 1, "trainings": {"0": [[100, 7, [1, 2]], [20, 9, [3, 4]]]}}
    of_task = migrated({**JOB, "sample_digests": digests})
    assert of_task["sample_digests"] == {"format": 2, "trainings": {"0": [[100, 7, {}], [20, 9, {}]]}}
    assert of_task["validation_digest"]["held"] == [20, 9, {}]
    assert "validation_digest" not in migrated({"sample_digests": digests})
