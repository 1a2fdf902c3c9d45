"""README and the manual do what they say: commands work as printed, and the loops learn the same.

Blocks that a page marks `runnable` are run line by line, in their order, in a directory that holds nothing of the
repository. To be quick, the job on digits is shorter and uses NumPy; a slow case runs the tutorial unchanged.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain import key

RUNNABLE = re.compile(r"^```(sh|console) runnable\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SECONDS = 300.0  # for one command on a very busy machine; a rehearsal makes nine launches
ROOT = Path(__file__).parents[3]
README = ROOT / "README.md"
TUTORIAL = ROOT / "docs" / "tutorial.md"
FIELDS = ROOT / "docs" / "fields.md"
NUMPY = ROOT / "docs" / "numpy.md"  # examples/test_numpy_examples.py runs it, without torch
OTHER_PAGES = [
    pytest.param(page, id=page.stem, marks=() if page.stem == "collectives" else pytest.mark.slow)
    for page in sorted((ROOT / "docs").rglob("*.md"))
    if page not in (TUTORIAL, FIELDS, NUMPY) and RUNNABLE.search(page.read_text())
]


def shortened(command: str) -> str:
    return f"{command} training.max_steps=3 model.engine=numpy" if "hpctrain.train" in command else command


def commands(page: str) -> list[tuple[str, str]]:
    """Each command that can be run, and the output that the page shows for it, if any."""
    found = []
    for kind, text in RUNNABLE.findall(page):
        if kind == "console":
            found += re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", text, re.MULTILINE)
        else:
            found += [(line.partition("  #")[0].strip(), "") for line in text.splitlines()]
    return found


def save_job(page: Path, file: Path) -> Path:
    """The first job file that the page shows."""
    file.write_text(re.findall(r"```toml\n(.*?)```", page.read_text(), re.DOTALL)[0])
    return file


def labels(output: str) -> list[str]:
    """The names of the rows of a header or a closing table."""
    return [line[2:16].strip() for line in output.splitlines() if re.match(r"  \w", line)]


def loss(output: str) -> float:
    (number,) = re.findall(r"test loss ([\d.]+)", output)  # one rank speaks for all
    return float(number)


def run_commands(launch: Callable, page: str, folder: Path, change: Callable[[str], str] = str) -> list[str]:
    """What each has printed."""
    printed = []
    for command, output in commands(page):
        done = launch("sh", "-c", change(command), cwd=folder, timeout=SECONDS)
        assert done.returncode == 0, command
        if "test loss" in output:  # other processors round otherwise
            assert loss(done.stdout) == pytest.approx(loss(output), rel=1e-3), command
        elif output:
            assert done.stdout == output, command
        printed.append(done.stdout)
    return printed


@pytest.mark.parametrize("page", OTHER_PAGES)
@pytest.mark.every_case
def test_the_commands_of_a_page_work(launch: Callable, tmp_path: Path, page: Path) -> None:
    assert run_commands(launch, page.read_text(), tmp_path)


@pytest.mark.slow
def test_the_forecast_of_fields_beats_persistence_at_every_lead(launch: Callable, tmp_path: Path) -> None:
    run_commands(launch, FIELDS.read_text(), tmp_path)
    scores = json.loads((tmp_path / "scores.json").read_text())
    for name in ("sst", "salinity"):
        assert np.less(scores["rmse"][name], scores["persistence_rmse"][name]).all()


def test_the_commands_work_as_printed(launch: Callable, repository: Path, tmp_path: Path) -> None:
    save_job(README, tmp_path / "digits.toml")
    main_job, script = run_commands(launch, README.read_text(), tmp_path, shortened)
    assert "#SBATCH --nodes=2" in script
    assert_the_tutorial_shows(main_job)
    assert_the_run_directory_is_documented(tmp_path / "runs" / "digits" / "latest", repository)


def train_the_table_of_features(train_all: Callable, tmp_path: Path, *more: str) -> dict[str, dict]:
    """The summary of the job file alone, and with each row's settings. CuPy needs a GPU or its stand-in: tests/gpu."""
    job = save_job(README, tmp_path / "digits.toml")
    assert key.main(["new", str(tmp_path / "my.key")]) == 0
    cells = re.findall(r"^\| [^|]+ \|[^|]* `(\w+\.\w+=[^`]+)` \|", README.read_text(), re.MULTILINE)
    assert len(cells) == 13
    folders = {cell: tmp_path / f"run-{number}" for number, cell in enumerate(["", *cells]) if "cupy" not in cell}
    runs = []
    for cell, folder in folders.items():
        settings = re.sub(r"=(my\.key|backups)", rf"={tmp_path}/\1", cell).split()
        if "privacy" in cell:
            settings.append("privacy.test_key=readme")  # the same noise in every test
        runs.append([str(job), *settings, *more, "run.curves=false", f"run.dir={folder}"])
    train_all(runs, ranks=2, timeout=3 * SECONDS)
    return {cell: json.loads((folder / "summary.json").read_text()) for cell, folder in folders.items()}


def test_the_settings_in_the_table_of_features_train(train_all: Callable, tmp_path: Path) -> None:
    summaries = train_the_table_of_features(train_all, tmp_path, "training.max_steps=2")
    assert {summary["status"] for summary in summaries.values()} == {"completed"}


@pytest.mark.slow
def test_every_row_of_the_table_of_features_learns(train_all: Callable, tmp_path: Path) -> None:
    summaries = train_the_table_of_features(train_all, tmp_path)
    accuracies = {cell: summary["final"]["test_accuracy"] for cell, summary in summaries.items()}
    print(accuracies)
    assert accuracies[""] == pytest.approx(0.98, abs=0.01)  # as README says
    for cell, accuracy in accuracies.items():
        assert accuracy > (0.75 if "privacy" in cell else 0.95), cell  # noise costs much on 1,438 records


@pytest.mark.slow
def test_the_output_of_the_main_job_is_real(launch: Callable, tmp_path: Path) -> None:
    ((command, shown),) = re.findall(r"```console\n\$ (.*?)\n(.*?)```", README.read_text(), re.DOTALL)
    printed = launch("sh", "-c", command, cwd=tmp_path, timeout=SECONDS).stdout
    # Times differ, even in their unit, and other processors round otherwise.
    without_figures = partial(re.sub, r"(\d+ min )?\d[\d,.]*", "0")
    assert {*without_figures(shown).splitlines()} <= {*without_figures(printed).splitlines()}
    assert float(re.findall(r"test loss ([\d.]+)", printed)[-1]) == pytest.approx(loss(shown), rel=0.05)


def test_a_model_is_tuned_with_lora_and_exported(launch: Callable, tmp_path: Path) -> None:
    """The manual's commands, with a tiny model in place of the download."""
    from support.tiny_pretrained import save_model, texts
    from transformers import AutoModelForCausalLM

    save_model(tmp_path / "tiny", "gpt2")
    (tmp_path / "texts.txt").write_text("\n".join(texts(40)))
    page = ROOT / "docs" / "pretrained.md"
    save_job(page, tmp_path / "tune.toml")
    train, export = page.read_text().partition("```sh\n")[2].partition("```")[0].splitlines()
    small = "model.pretrained=tiny 'model.lora={r=2}' data.max_tokens=16 data.cache_dir=. training.max_steps=8"
    for command in f"{train} {small} data.test_fraction=0.2 run.curves=false", export:
        assert launch("sh", "-c", command, cwd=tmp_path, timeout=SECONDS).returncode == 0
    before, after = (AutoModelForCausalLM.from_pretrained(tmp_path / name).state_dict() for name in ("tiny", "tuned"))
    changed = {name for name in before if not before[name].equal(after[name])}
    assert "transformer.h.0.attn.c_attn.weight" in changed
    assert "transformer.wte.weight" not in changed


def with_less_of_digits(command: str) -> str:
    if "rehearse" in command:  # its launches are left to the slow case
        return f"{command} --help"
    if "train digits_cnn" in command:
        return f"{command} model.engine=numpy training.epochs={2 if 'resume' in command else 1}"
    command = command.replace("study digits_cnn.toml", "study digits_cnn.toml model.engine=numpy")
    return command.replace("--steps 100 --repeats 2", "--steps 25 --repeats 1")


@pytest.mark.parametrize("change", [with_less_of_digits, pytest.param(str, marks=pytest.mark.slow)])
def test_the_tutorial_works_on_a_laptop(launch: Callable, tmp_path: Path, change: Callable[[str], str]) -> None:
    page = TUTORIAL.read_text()
    (job,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    (tmp_path / "houses.toml").write_text(job)
    printed = run_commands(launch, page, tmp_path, change)

    def outputs(words: str) -> list[str]:
        return [output for (command, _), output in zip(commands(page), printed, strict=True) if words in command]

    (price,) = outputs("predict([[3, 80]])")
    assert float(price.strip("[]\n")) == pytest.approx(81_500, rel=0.05)
    replicas, stages = (re.findall(r"test loss +([\d.]+)", output)[-1] for output in outputs("train rain.toml"))
    assert float(stages) == pytest.approx(float(replicas), abs=2e-4)  # they are printed with four decimals
    assert (tmp_path / "scaling" / "report.html").exists()


def assert_the_tutorial_shows(printed: str) -> None:
    (shown,) = re.findall(r"```text\n(.*?)```", TUTORIAL.read_text(), re.DOTALL)
    header, *_, closing = shown.split("\n\n")
    assert labels(header) == labels(printed.split("\n\n")[0])
    assert set(labels(closing)) < set(labels(printed))


def assert_the_run_directory_is_documented(run_dir: Path, repository: Path) -> None:
    """Every file and every key stands on the pages about them."""
    page = "".join((repository / "docs" / name).read_text() for name in ("output.md", "reference/run_files.md"))
    names = {path.name for path in run_dir.iterdir()} - {"logs", "checkpoints"}
    assert names >= {"job.json", "environment.json", "metrics.jsonl", "summary.json"}
    for file in ("summary.json", "environment.json"):
        names |= keys(json.loads((run_dir / file).read_text()), depth=2 if file == "summary.json" else 1)
    for line in (run_dir / "metrics.jsonl").read_text().splitlines():
        names |= keys(json.loads(line), depth=2)
    assert {name for name in names if not re.search(rf'[`"]{re.escape(name)}[`"]', page)} == set()


def keys(value: Any, depth: int) -> set[str]:
    if not isinstance(value, dict) or not depth:
        return set()
    return set(value).union(*(keys(inner, depth - 1) for inner in value.values()))


def test_make_train_is_the_main_job(launch: Callable, repository: Path) -> None:
    done = launch("make", "--dry-run", "--no-print-directory", "train", cwd=repository)  # these may be run by make too
    assert done.returncode == 0
    assert done.stdout.rstrip().endswith("mpirun -n 8 python -m hpctrain.train")


@pytest.mark.slow
def test_the_loops_on_all_ranks_learn_what_the_plain_one_learns(
    launch: Callable, repository: Path, tmp_path: Path
) -> None:
    programs = [f"examples/{name}_loop.py" for name in ("plain", "distributed", "pipeline", "tensor")]
    page = (repository / "docs" / "pipeline.md").read_text()
    loop = (repository / programs[2]).read_text()
    (shown,) = re.findall(r"```diff\n(.*?)```", page, re.DOTALL)
    before, after = ("".join(re.findall(rf"^[{sign}](.*\n)", shown, re.MULTILINE)) for sign in "-+")
    assert before in loop
    (tmp_path / "deferred.py").write_text(loop.replace(before, after))
    programs.append(str(tmp_path / "deferred.py"))
    env = {"PYTHONPATH": str(repository)}
    done = launch("python", "tests/support/programs/run_all.py", *programs, ranks=4, env=env, timeout=SECONDS)
    assert done.returncode == 0
    losses = [float(number) for number in re.findall(r"test loss ([\d.]+)", done.stdout)]
    assert len(losses) == 4 + 4  # all ranks run the plain loop
    assert losses[0] < 0.5
    assert losses == pytest.approx([losses[0]] * len(losses), rel=1e-5)
