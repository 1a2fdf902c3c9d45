"""A campaign keeps results only when all are of one clean commit and an idle machine, and it can be resumed."""

import re
import shlex
import subprocess
import sys
from types import SimpleNamespace

import pytest

from benchmarks.campaign import __main__ as campaign
from benchmarks.campaign import load
from benchmarks.campaign.parts import PARTS, Part
from benchmarks.campaign.stamps import fault_of, stamps_of
from benchmarks.harness.machine import ROOT
from benchmarks.harness.result_files import read_environment
from benchmarks.harness.samples import Sample, append_samples, read_samples
from benchmarks.harness.verdict import CHANCE, chance_of

# Like the real ones, it writes its page also if it fails.
BENCHMARK = """
import pathlib, sys
name = pathlib.Path(__file__).parent.name
with open("launches", "a") as launches:
    print(name, file=launches)
folder = pathlib.Path(sys.argv[sys.argv.index("--results") + 1], name)
folder.mkdir(exist_ok=True)
(folder / "result.md").write_text("new")
attempt = "again" if folder.parent.name == "second-attempt" else "samples"
(folder / "result.jsonl").write_text(pathlib.Path(f"{name}-{attempt}").read_text())
code = pathlib.Path(f"{name}-fails")
sys.exit(int(code.read_text() or 1) if code.exists() else 0)
"""
NAMES = ["first", "second", "reproduce"]
STEADY, WIDE, WIDER = [1, 4, 4, 5, 99], [4, 4, 5, 6, 6], [3, 3, 5, 6, 6]


def plant(file, **values):
    """Write the samples that a benchmark will report, and return them."""
    samples = [Sample({}, name, repeat, value) for name in values for repeat, value in enumerate(values[name])]
    file.unlink(missing_ok=True)
    append_samples(file, samples)
    return samples


def git(folder, *words):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
    done = subprocess.run(["git", "-C", folder, *identity, *words], check=True, capture_output=True, text=True)
    return done.stdout.strip()


def commit(folder):
    git(folder, "commit", "--allow-empty", "-m", "A change")
    return git(folder, "rev-parse", "--short=12", "HEAD")


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A repository with three benchmarks, on a machine whose description and load a test can change."""
    git(tmp_path, "init")
    for name in NAMES:
        (tmp_path / "benchmarks" / name).mkdir(parents=True)
        (tmp_path / "benchmarks" / name / "__main__.py").write_text(BENCHMARK)
        (tmp_path / "benchmarks" / name / "result.md").write_text("old")
        plant(tmp_path / f"{name}-samples", hpctrain=STEADY)
    (tmp_path / "benchmarks" / "__init__.py").touch()
    state = SimpleNamespace(root=tmp_path, machine={"git": commit(tmp_path), "cores": 2}, loads=[])
    others = SimpleNamespace(cores=lambda: state.loads.pop(0) if state.loads else 0.0)
    monkeypatch.setattr(campaign, "Load", lambda: others)
    monkeypatch.setattr(campaign, "describe_machine", lambda: dict(state.machine))
    monkeypatch.setattr(campaign, "LOOK_SECONDS", 0)
    for name, value in {"ROOT": tmp_path, "KEPT": tmp_path / "benchmarks", "LATEST": tmp_path / "latest"}.items():
        monkeypatch.setattr(campaign, name, value)
    return state


def run():
    campaign.run_campaign([Part(name) for name in NAMES], [])


def refusal(capsys):
    with pytest.raises(SystemExit) as ended:
        run()
    assert ended.value.code == 2
    return capsys.readouterr().err


def launches(checkout):
    file = checkout.root / "launches"
    return file.read_text().split() if file.exists() else []


def kept(checkout):
    return {(checkout.root / "benchmarks" / name / "result.md").read_text() for name in NAMES}


def fail_once(checkout):
    (checkout.root / "second-fails").touch()
    with pytest.raises(SystemExit, match="1 of 3 parts do not count"):
        run()
    (checkout.root / "second-fails").unlink()


def test_nothing_is_kept_until_the_failed_part_has_been_measured_again(checkout):
    fail_once(checkout)
    assert kept(checkout) == {"old"}
    run()
    assert launches(checkout) == [*NAMES, "second"]
    assert kept(checkout) == {"new"}


def test_a_selection_is_kept_by_the_same_rules(checkout, monkeypatch):
    monkeypatch.setattr(campaign, "PARTS", [Part(name) for name in NAMES])
    monkeypatch.setattr(sys, "argv", ["campaign", "--only", "second"])
    plant(checkout.root / "second-samples", hpctrain=WIDE)
    again = plant(checkout.root / "second-again", hpctrain=STEADY)
    campaign.main()
    assert launches(checkout) == ["second", "second"]
    assert [*read_samples(checkout.root / "benchmarks/second/result.jsonl")] == again
    assert (checkout.root / "benchmarks/first/result.md").read_text() == "old"


def test_a_new_commit_begins_again(checkout):
    fail_once(checkout)
    checkout.machine["git"] = commit(checkout.root)
    run()
    assert launches(checkout) == 2 * NAMES


def test_another_machine_cannot_resume(checkout, capsys):
    fail_once(checkout)
    checkout.machine["cores"] = 8
    assert "cores is 8 and was 2" in refusal(capsys)
    assert launches(checkout) == NAMES


def test_a_published_result_that_is_missed_is_kept(checkout):
    (checkout.root / "reproduce-fails").touch()
    run()
    assert kept(checkout) == {"new"}


def test_a_reproduction_that_crashed_is_no_miss(checkout):
    (checkout.root / "reproduce-fails").write_text(str(campaign.reproduce.FAILED))
    with pytest.raises(SystemExit, match="1 of 3 parts do not count"):
        run()
    assert kept(checkout) == {"old"}


def test_uncommitted_changes_are_refused(checkout, capsys):
    checkout.machine["git"] += " and changes"
    assert "is not a clean commit" in refusal(capsys)
    assert launches(checkout) == []


def test_a_part_during_which_the_checkout_changed_does_not_count(checkout, capsys, monkeypatch):
    def describe():
        return {"git": checkout.machine["git"] + " and changes" * (len(launches(checkout)) == 1)}

    monkeypatch.setattr(campaign, "describe_machine", describe)
    assert "this part does not count" in refusal(capsys)
    monkeypatch.setattr(campaign, "describe_machine", lambda: checkout.machine)
    run()
    assert launches(checkout) == ["first", *NAMES]


def test_a_busy_machine_is_refused(checkout, capsys):
    checkout.loads = [0.9] * campaign.LOOKS
    assert "other programs use 0.90 cores" in refusal(capsys)
    assert launches(checkout) == []


def test_a_part_that_was_disturbed_does_not_count(checkout, capsys):
    checkout.loads = [0.0, 0.5]
    with pytest.raises(SystemExit, match="1 of 3 parts do not count"):
        run()
    assert "other programs used 0.50 cores meanwhile" in capsys.readouterr().out
    assert kept(checkout) == {"old"}


@pytest.mark.parametrize(("unsteady", "other"), [("hpctrain", "ddp"), ("ddp", "hpctrain")])
@pytest.mark.parametrize(("before", "after"), [(1, 100), (100, 1)])
def test_wide_quartiles_get_a_second_attempt_whoever_wins(checkout, unsteady, other, before, after):
    plant(checkout.root / "first-samples", **{unsteady: WIDE, other: [before] * 5})
    again = plant(checkout.root / "first-again", **{unsteady: STEADY, other: [after] * 5})
    run()
    assert launches(checkout) == [*NAMES, "first"]
    data = checkout.root / "benchmarks/first/result.jsonl"
    assert [*read_samples(data)] == again
    assert read_environment(data)["attempts"].endswith("1.50 and 1.25 times apart. This is the second")


def test_a_second_attempt_is_resumed_and_there_is_never_a_third(checkout):
    first = plant(checkout.root / "first-samples", hpctrain=WIDE)
    with pytest.raises(SystemExit, match="1 of 1 parts do not count"):
        run()  # the second attempt crashes, since it finds no samples
    assert kept(checkout) == {"old"}
    plant(checkout.root / "first-again", hpctrain=WIDER)
    run()
    run()
    assert launches(checkout) == [*NAMES, "first", "first"]
    data = checkout.root / "benchmarks/first/result.jsonl"
    assert [*read_samples(data)] == first
    assert data.with_suffix(".md").read_text().count("1.50 and 2.00 times apart. This is the first") == 1


def test_a_part_that_is_not_timed_has_one_attempt(checkout):
    plant(checkout.root / "first-samples", hpctrain=WIDE)
    campaign.run_campaign([Part("first", is_timed=False)], [])
    assert launches(checkout) == ["first"]


@pytest.mark.parametrize(
    "part", [part for part in PARTS if part.is_timed and not part.is_long], ids=lambda part: part.paths[0]
)
def test_a_timed_part_has_enough_repeats_for_a_verdict(part):
    given = re.findall(r"--repeats (\d+)", part.command)
    sources = "".join(file.read_text() for file in (ROOT / "benchmarks" / part.benchmark).glob("*.py"))
    defaults = re.findall(r"parser\(__doc__, repeats=(\d+)", sources)
    repeats = min(map(int, given or defaults))
    assert chance_of(repeats, repeats) <= CHANCE


def test_the_load_counts_others_and_their_ended_children(tmp_path, monkeypatch):
    def write(pid, parent, own, children):
        (tmp_path / str(pid)).mkdir(exist_ok=True)
        fields = ["S", parent, *[0] * 9, own, own, children, children, 20]
        (tmp_path / str(pid) / "stat").write_text(f"{pid} (a) name) {' '.join(map(str, fields))}\n")

    monkeypatch.setattr(load, "PROCESSES", tmp_path)
    write(load.INIT, 0, 1, 10_000)
    write(load.KERNEL + 1, load.KERNEL, 10_000, 0)
    write(load.os.getpid(), load.INIT, 10_000, 10_000)
    write(10**8, load.INIT, 20, 300)
    assert load.seconds_of_others() == 2 * 321 / load.os.sysconf("SC_CLK_TCK")


def test_stamps_must_be_clean_and_in_the_history(checkout):
    first, dropped = checkout.machine["git"], commit(checkout.root)
    git(checkout.root, "reset", "--hard", first)
    page = checkout.root / "result.md"
    page.write_text(f"- cores: 2\n- git: {first}; {first} and changes; {dropped}; {'0' * 12}; not a commit\n")
    assert [fault_of(stamp, checkout.root) for stamp in stamps_of(page)] == [
        None,
        f'"{first} and changes" is not a clean commit',
        f"{dropped} is not in the history of this checkout",
        "000000000000 is not in the history of this checkout",
        '"not a commit" is not a clean commit',
    ]


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.paths[0])
def test_the_benchmarks_take_the_options_of_their_parts(part):
    name, *options = shlex.split(part.command)
    program = f"""import argparse, runpy, sys
parse = argparse.ArgumentParser.parse_args
argparse.ArgumentParser.parse_args = lambda *given: sys.exit(0 if parse(*given) else 1)
runpy.run_module("benchmarks.{name}", run_name="__main__")
sys.exit("it has no options")
"""
    done = subprocess.run([sys.executable, "-c", program, *options], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
