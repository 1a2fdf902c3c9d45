"""Runs the examples of releases unchanged, with each release and with this checkout, and compares the results.

    python scripts/compare_examples.py COMMIT [COMMIT ...]

Jobs make their first 30 steps, and scripts run to their end, on two ranks. The exit code is 1 if a result differs in
any bit. Releases up to 0.6.0 had torch's kernels and other rows on each rank, so their results may differ.
Needs the git history and the environment of `make test-older-torch`, and downloads distilgpt2.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
TRAIN = "-m hpctrain.train"
OTHER_COMMANDS = {
    "own_model.py": f"{TRAIN} model.factory=own_model:network training.max_steps=30",
    "finetune.py": "finetune.py finetune.py --model distilbert/distilgpt2 --length 64 --batch 8",  # any text will do
    "optuna_search.py": "optuna_search.py model.engine=numpy training.max_steps=30 --rounds 1",
    "tune_gpt2.toml": f"{TRAIN} tune_gpt2.toml training.max_steps=2",
    # The cut would be timed, and it changes the rounding.
    "pipeline_gpt.toml": f"{TRAIN} pipeline_gpt.toml training.max_steps=30 parallel.cut=[3,5,7]",
    "my_task.py": "",  # its job file runs it
    "field_forecast.toml": "",  # it needs the user's files; ocean_forecast.toml runs the same task
}
OTHER_RANKS = {"optuna_search.py": 0, "plain_loop.py": 0, "in_simulation.py": 3, "pipeline_gpt.toml": 4}

Result = dict[str, object]


def examples_of(release: Path) -> Iterator[tuple[Path, str]]:
    """Each example, with the arguments of Python that run it."""
    for path in sorted([*release.glob("examples/**/*.*"), *release.glob("jobs/*.toml")]):
        usual = path.name if path.suffix == ".py" else f"{TRAIN} {path.name} training.max_steps=30"
        if command := OTHER_COMMANDS.get(path.name, usual):
            yield path, command


def result_of(example: Path, command: str, code: Path) -> Result:
    """Run it in an empty folder with the hpctrain of `code`. Returns its metrics and hash, or else what it prints."""
    ranks = OTHER_RANKS.get(example.name, 2)
    launcher = ["mpirun", "-n", str(ranks)] if ranks else []
    settings = "run.curves=false run.log_every=1"
    environment = {**os.environ, "PYTHONPATH": str(code), "HPCTRAIN_SETTINGS": settings}
    with tempfile.TemporaryDirectory() as folder:
        for path in example.parent.glob(f"{example.stem}.*"):
            shutil.copy(path, folder)
        words = [*launcher, sys.executable, *command.split()]
        done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{example.name} has failed with the code in {code}:\n{done.stdout}{done.stderr}")
        result: Result = {}
        for number, summary in enumerate(sorted(Path(folder).rglob("summary.json"))):
            result[f"weights of run {number}"] = json.loads(summary.read_text()).get("weights_sha256")
            for line in map(json.loads, summary.with_name("metrics.jsonl").read_text().splitlines()):
                for name, value in line.items():
                    if re.search("loss|accuracy|error|rmse", name) and value is not None:
                        result[f"{name} of run {number} in step {line['step']}"] = value
    return result or {"output": done.stdout}


def differences(old: Result, new: Result) -> list[str]:
    """A later release may record more."""
    return [f"{name}: {value}, now {new.get(name)}" for name, value in old.items() if new.get(name) != value]


def main(commits: list[str], work: Path) -> int:
    of_checkout: dict[tuple[str, bytes], Result] = {}  # most examples are the same in several releases
    num_different = 0
    for commit in commits:
        release = work / commit
        release.mkdir()
        archive = subprocess.run(["git", "archive", commit], cwd=REPOSITORY, check=True, capture_output=True).stdout
        subprocess.run(["tar", "x"], input=archive, cwd=release, check=True)
        for example, command in [*examples_of(release)]:
            key = example.name, example.read_bytes()
            if key not in of_checkout:
                of_checkout[key] = result_of(example, command, REPOSITORY)
            old = result_of(example, command, release)
            found = differences(old, of_checkout[key])
            verdict = f"{len(found)} of {len(old)} values differ; {found[0]}; {found[-1]}" if found else "same"
            print(f"{commit}  {example.name:<28}{verdict}", flush=True)
            num_different += bool(found)
    return int(num_different > 0)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(main(sys.argv[1:], Path(temporary)))
