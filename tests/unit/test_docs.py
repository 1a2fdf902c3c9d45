"""What the pages say is there is there: links, settings, job examples, modules, files, and the diff of loops.

The pages describe the present, so they have no dates.
"""

from __future__ import annotations

import ast
import difflib
import re
import tomllib
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

import hpctrain
from hpctrain.__main__ import main
from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.migrations.job import is_removed
from hpctrain.new import KINDS

ROOT = Path(__file__).parents[2]
PAGES = [
    *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "benchmarks/README.md")),
    ROOT / "hpctrain/README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
FENCE = re.compile(r"^```(.*)\n((?:.*\n)*?)```$", re.MULTILINE)
COMMANDS = {"sh", "console"}
MONTH = "January|February|March|April|May|June|July|August|September|October|November|December"
DATE = re.compile(rf"(?<!\d)20\d\d-[01]\d-[0-3]\d(?!\d)|\b\d\d? (?:{MONTH})\b|\b(?:{MONTH}) \d+\b")

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def fences(page: Path, *languages: str) -> list[str]:
    """The fenced blocks of these languages; of all without one."""
    found = FENCE.findall(page.read_text())
    return [text for info, text in found if not languages or info.split()[0:1] in [[name] for name in languages]]


def prose(page: Path) -> str:
    return FENCE.sub("", page.read_text())


def code(page: Path) -> Iterator[str]:
    """What stands in backticks, and the commands."""
    yield from re.findall(r"`([^`]+)`", prose(page))
    yield from fences(page, *COMMANDS)


def anchors(page: Path) -> set[str]:
    """The headings of a page as a link names them."""
    headings = re.findall(r"^#+ (.*)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@each_page
def test_links_lead_somewhere(page: Path) -> None:
    for link in re.findall(r"\]\(([^)]+)\)", prose(page)):
        if "://" not in link:
            path, _, anchor = link.partition("#")
            target = (page.parent / path).resolve() if path else page
            assert target.exists(), f"{page}: {link}"
            assert not anchor or anchor in anchors(target), f"{page}: {link}"


@each_page
def test_settings_are_settings(page: Path) -> None:
    sections = {name: field.default for name, field in Job.model_fields.items()}
    named = re.compile(rf"(?<![\w./-])({'|'.join(sections)})\.([a-z]\w*)(?![\w.(])")
    files = {"md", "py", "toml", "json", "safetensors", "state"}  # the last one is torch's `optimizer.state`
    of_objects = {"run": {*dir(hpctrain.Run), *hpctrain.Run.__annotations__, "num_steps"}}
    for text in code(page):
        for section, key in named.findall(text):
            known = {*type(sections[section]).model_fields, *files, *of_objects.get(section, ())}
            is_of_stored_runs = page.name in ("formats.md", "CHANGELOG.md") and is_removed(f"{section}.{key}")
            assert key in known or is_of_stored_runs, f"{page}: {section}.{key}"


@each_page
def test_job_examples_are_valid_jobs(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Files that an example names are made up; a source without a model gets one that takes anything."""
    monkeypatch.chdir(tmp_path)
    for example in fences(page, "toml"):
        tables = tomllib.loads(example)
        data = tables.get("data", {})
        for path in (data.get("path"), data.get("test_path"), *data.get("mix", ())):
            if path:
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                Path(path).touch()
        Path("job.toml").write_text(example)
        job = load_job("job.toml", () if tables.keys() & {"model", "task"} else ("model.kind=mlp",)).model_dump(
            mode="json"
        )
        for section, settings in tables.items():
            assert {key: job[section][key] for key in settings} == settings, page


@each_page
def test_modules_and_public_names_exist(page: Path) -> None:
    public = {*hpctrain.__all__, *(f"nn.{name}" for name in hpctrain.nn.__all__)}
    for text in [*code(page), *fences(page, "python", "diff")]:
        for name in re.findall(r"(?<![\w/.-])hpctrain(?:\.[a-z]\w*)+", text):
            assert name.removeprefix("hpctrain.") in public or has_module(name), f"{page}: {name}"


def has_module(name: str) -> bool:
    try:
        return find_spec(name) is not None
    except ModuleNotFoundError:
        return False


@each_page
def test_files_exist(page: Path) -> None:
    """From the root of the repository, or from some room of the package."""
    package = [file.as_posix() for file in (ROOT / "hpctrain").rglob("*.py")]
    for text in code(page):
        for path in re.findall(r"(?<![\w./<>-])(?:[\w-]+/)+[\w-]+\.(?:py|toml|md|sh|png)\b", text):
            assert (ROOT / path).exists() or any(file.endswith(f"/{path}") for file in package), f"{page}: {path}"


def test_pages_that_the_code_names_exist() -> None:
    """In messages, comments, examples, jobs and templates."""
    folders = ("hpctrain", "examples", "slurm", "scripts", "benchmarks", "tests")
    suffixes = {".py", ".toml", ".md", ".sh", ".sbatch", ".def", ".in", ".j2", ".txt"}
    files = [*ROOT.iterdir(), *(file for folder in folders for file in (ROOT / folder).rglob("*"))]
    named = {
        (str(file.relative_to(ROOT)), page, anchor)
        for file in files
        if file.suffix in suffixes or file.name == "Makefile"
        for page, anchor in re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", file.read_text(errors="replace"))
    }
    assert any(file.startswith("hpctrain/") for file, _, _ in named)
    assert not [(file, page) for file, page, _ in named if not (ROOT / page).exists()]
    assert not [(file, page, anchor) for file, page, anchor in named if anchor and anchor not in anchors(ROOT / page)]


def test_extras_are_those_of_the_package() -> None:
    keywords = (node for node in ast.walk(ast.parse((ROOT / "setup.py").read_text())) if isinstance(node, ast.keyword))
    known = next(ast.literal_eval(keyword.value) for keyword in keywords if keyword.arg == "extras_require")
    for page in PAGES:
        for extras in re.findall(r"(?:hpctrain|\.)\[([\w,-]+)\]", page.read_text()):
            assert set(extras.split(",")) <= known.keys(), f"{page}: {extras}"


def test_the_diff_of_loops_is_that_of_the_examples() -> None:
    names = ["examples/plain_loop.py", "examples/distributed_loop.py"]
    plain, distributed = ((ROOT / name).read_text().splitlines(keepends=True) for name in names)
    assert fences(ROOT / "docs" / "own_loop.md", "diff") == ["".join(difflib.unified_diff(plain, distributed, *names))]


def test_the_diff_of_readme_is_a_part_of_that() -> None:
    (part,), (whole,) = (fences(page, "diff") for page in (ROOT / "README.md", ROOT / "docs" / "own_loop.md"))
    lines = iter(whole.splitlines())
    assert [line for line in part.splitlines() if line not in lines] == []


def test_the_folders_in_the_table_of_features_exist() -> None:
    folders = re.findall(r"(?<=[|,] )`([\w/]+)/`", (ROOT / "README.md").read_text())
    assert len(folders) >= 15
    assert [folder for folder in folders if not (ROOT / "hpctrain" / folder).is_dir()] == []


def test_every_command_is_in_the_list_of_commands(capsys: pytest.CaptureFixture[str]) -> None:
    named = {name for page in PAGES for name in re.findall(r"python -m hpctrain\.(\w+)(?![.\w])", page.read_text())}
    main(["--help"])
    assert named <= set(re.findall(r"^  (\w+)  ", capsys.readouterr().out, re.MULTILINE))


@each_page
def test_commands_need_no_checkout(page: Path) -> None:
    """An installed package has no jobs/, examples/ or slurm/: `hpctrain new` writes what a page uses of them."""
    written = set(re.findall(r"hpctrain new (?:job|site|example) (\w+)", page.read_text()))
    packaged = {name for templates in KINDS.values() for name in templates.names()}
    assert written - {"NAME"} <= packaged
    if page.name not in ("CONTRIBUTING.md", "CHANGELOG.md"):
        for text in fences(page, *COMMANDS):
            assert not re.findall(r"[ =](?:jobs/|examples[/.]|slurm/(?!test_cluster))\S+", text)
            assert set(re.findall(r" (\w+)\.(?:toml|py)\b", text)) & packaged <= written


@pytest.mark.parametrize(
    ("text", "is_dated"),
    [
        ("measured on 2026-12-24", True),
        ("results/2026-12-24-tensor.md", True),
        ("runs/digits/2026-12-24T15-23-14", True),
        ("the version of 22 November", True),
        ("results of December 2026", True),
        ("Vogels et al. 2019; Intel MPI 2021.18.0; arXiv 2309.14509; ranks 0-3", False),
    ],
)
def test_dates_are_recognised(text: str, is_dated: bool) -> None:
    assert bool(DATE.search(text)) == is_dated


@each_page
def test_pages_have_no_dates(page: Path) -> None:
    assert not DATE.findall(page.read_text()), f"{page}: describe the present, and leave the history to commits"


@pytest.mark.parametrize("folder", ["docs", "benchmarks"])
def test_file_names_have_no_dates(folder: str) -> None:
    names = [str(path.relative_to(ROOT)) for path in (ROOT / folder).rglob("*")]
    assert not [*filter(DATE.search, names)], "keep one current file, and leave the history to commits"


def test_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text().splitlines()) <= 250
