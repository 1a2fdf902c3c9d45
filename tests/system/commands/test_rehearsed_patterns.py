"""`hpctrain rehearse` finds each pattern that gives wrong numbers on a mesh, and accepts its correction."""

import re
from importlib import metadata

import pytest
from packaging.version import Version
from support.rehearsal_server import rehearsal_server

FIRST, ONE = "undisturbed", "on one rank"
PROGRAM = "tests/support/programs/silent_patterns.py"
MODULES = (
    "hpctrain.model_parallel.divide",
    "hpctrain.model_parallel.domain.torch_split_check",
    "hpctrain.model_parallel.forward_backward.torch_forward_backward",
    "hpctrain.model_parallel.pipeline.torch_forward_blocks",
    "hpctrain.model_parallel.pipeline.torch_stage",
    "hpctrain.model_parallel.torch_divided_state",
    "hpctrain.model_parallel.torch_user_module",
    "hpctrain.parallel.adapters.torch_trainable",
    "hpctrain.run.run",
    "hpctrain.run.starter",
    "hpctrain.services.recording.recorder",
)

# For each row of the manual's tables: its axis, words of its pattern, and the classes of the program that show it.
TABLE = [
    ("domain", "compiled extension", "Extension"),
    ("domain", "`Variable(x)`", "OldVariable"),
    ("domain", "`torch.func`", "FunctionInTransform"),
    ("domain", "global variable", "GlobalActivation"),
    ("domain", "`grad_fn`", "GradFnHook"),
    ("domain", "inside a module's hook", "SkipThroughHook"),
    ("domain", "returns `None`", "NoGradient"),
    ("pipeline", "`parallel.check=false`", "UncheckedCut"),
    ("pipeline", "`getattr`", "TermByGetattr"),
    ("pipeline", "mixes samples", "HookMixesSamples"),
    ("pipeline", "after later layers", "LateHook"),
    ("pipeline", "several stages use", "HookOnSkip HookStatistics"),
    ("pipeline", "seed by rank", "NoiseByRank DummiesByRank NoiseInLoss"),
    ("pipeline", "rescaled mean", "RescaledMean"),
]
AXES = {name: axis for axis, _, names in TABLE for name in names.split()}
# The patterns that end the first run, with words of the error. The run on one rank finds all others.
ERRORS = {
    "NoiseByRank": "got different inputs, which",
    "DummiesByRank": "have different seeds",
    "NoiseInLoss": "got different samples",
    "RescaledMean": "or their sum, not the mean",
}
WITH_DROPOUT = {"LateHook", "OldVariable", "TermByGetattr"}


def cases(*quick):
    return [pytest.param(name, marks=() if name in quick else pytest.mark.slow) for name in AXES]


@pytest.fixture(scope="module")
def ask_server(tmp_path_factory):
    with rehearsal_server(tmp_path_factory.mktemp("rehearsals"), *MODULES) as ask:
        yield ask


@pytest.fixture
def rehearse(ask_server, repository, tmp_path):
    def rehearse(name, version, ranks=2):
        dropout = ["dropout"] if name in WITH_DROPOUT else []
        return ask_server(tmp_path, "--ranks", ranks, "--steps", 4, "--", repository / PROGRAM, name, version, *dropout)

    return rehearse


@pytest.mark.parametrize("name", cases("NoGradient", "RescaledMean"))
def test_a_pattern_is_found(rehearse, name):
    code, report = rehearse(name, "wrong")
    text = " ".join(report.split())
    if name == "FunctionInTransform" and Version(metadata.version("torch")).release >= (2, 16):  # where it is right
        assert (code, f"{ONE} same" in text) == (0, True)
        return
    assert code == 1
    if name in ERRORS:
        assert f"{FIRST} FAILED" in text
        assert ERRORS[name] in text
    else:
        assert f"{ONE} DIFFERENT" in text
        assert f"Likely cause: with parallel.{AXES[name]}," in text
        assert "docs/silent_errors.md#split-models" in text
        assert "run.mean()" not in text


@pytest.mark.parametrize("name", cases("HookStatistics"))
def test_its_correction_agrees(rehearse, name):
    code, report = rehearse(name, "right")
    assert code == 0
    assert re.search(f"{ONE} +(same|expected .*; without that, same)", report)


@pytest.mark.slow
def test_a_hook_around_the_blocks_of_a_pipeline_gets_all_rows(rehearse):
    code, report = rehearse("HookAroundBlocks", "right", ranks=4)
    assert code == 0
    assert re.search(f"{ONE} +same", report)


def test_each_row_of_the_manual_has_its_test(repository):
    rows = []
    for page in ("docs/silent_errors.md", "docs/reference/silent_errors.md"):
        section = (repository / page).read_text().split("## Split models")[1].split("\n## ")[0]
        rows += [line.split(" | ") for line in section.splitlines() if line.startswith("| ")][2:]
    classes = re.findall(r"^class (\w+)", (repository / PROGRAM).read_text(), re.MULTILINE)
    for axis, words, names in TABLE:
        (row,) = (row for row in rows if axis in row[0] and words in row[1])
        rows.remove(row)
        assert set(names.split()) <= set(classes)
    assert rows == []
