"""A reason why a resume may not be exact is one warning, on whatever rank it was found."""

from types import SimpleNamespace

from hpctrain.adopt.adopted_run import AdoptedRun


def test_each_reason_is_shown_once_and_saved():
    run = AdoptedRun("script")
    run.world = SimpleNamespace(size=2, comm=SimpleNamespace(gather_objects=lambda reasons: [reasons, {"of rank 1"}]))
    run.library_folders = SimpleNamespace(state=dict)
    run.optimizer_edits = SimpleNamespace(recorded={})
    for _ in range(2):
        run.doubt("of rank 0")
        assert run.checkpoint_state()["doubts"] == ["of rank 0", "of rank 1"]
    assert [(note.level, note) for note in run.reports.notes] == [
        ("warning", f"a resume may not be exact, because of rank {rank}") for rank in (0, 1)
    ]
