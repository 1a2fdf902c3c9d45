from __future__ import annotations

import getpass
from pathlib import Path

import pytest

from hpctrain.errors import SettingsError
from hpctrain.slurm.site import Site, load_site

SITES = sorted((Path(__file__).parents[3] / "slurm" / "sites").glob("*.toml"))


@pytest.fixture(autouse=True)
def _in_a_fresh_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("slurm/sites").mkdir(parents=True)


def complaint(name: str, text: str | None = None) -> str:
    if text is not None:
        Path(f"slurm/sites/{name}.toml").write_text(text)
    with pytest.raises(SettingsError) as refused:
        load_site(name)
    return str(refused.value)


def test_no_name_is_a_plain_slurm() -> None:
    assert load_site("") == Site()


def test_by_name_and_by_path() -> None:
    Path("slurm/sites/here.toml").write_text('partition = "batch"')
    Path("there.toml").write_text("gpus_per_node = 4")
    assert load_site("here") == Site(partition="batch")
    assert load_site("./there.toml") == Site(gpus_per_node=4)


def test_a_profile_in_the_working_directory_comes_first_but_a_job_file_does_not() -> None:
    Path("gpu.toml").write_text('[run]\ndevice = "cuda"')
    assert "gpu.toml is not a site profile" in complaint("gpu")
    Path("slurm/sites/gpu.toml").write_text('partition = "example"')
    assert load_site("gpu").partition == "example"
    Path("gpu.toml").write_text('partition = "mine"')
    assert load_site("gpu").partition == "mine"
    Path("gpu.toml").write_text("partition = mine")
    assert complaint("gpu").startswith("gpu.toml: Invalid value")


@pytest.mark.parametrize("path", SITES, ids=lambda path: path.stem)
def test_the_profiles_in_the_repository_can_be_read(path: Path) -> None:
    assert load_site(str(path)).launcher.startswith(("mpirun", "srun"))


def test_the_plain_profile_shows_every_key_with_its_default() -> None:
    (plain,) = [path for path in SITES if path.stem == "plain"]
    assert load_site(str(plain)) == Site()
    keys = [line.lstrip("# ").split(" = ")[0] for line in plain.read_text().splitlines() if " = " in line]
    assert keys == list(Site.model_fields)


@pytest.mark.parametrize(
    ("scratch", "folder"),
    [
        ("/scratch/%u/x", f"/scratch/{getpass.getuser()}/x"),
        ("$WORK/x", "/large disk/x"),
        ("${WORK}", "/large disk"),
        ("~/x", "/home/ada/x"),
    ],
)
def test_scratch_is_the_folder_that_is_meant(scratch: str, folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORK", "/large disk")
    monkeypatch.setenv("HOME", "/home/ada")
    Path("slurm/sites/here.toml").write_text(f'scratch = "{scratch}"')
    assert load_site("here").scratch == folder


def test_an_unknown_site_is_told_with_those_there_are() -> None:
    assert "there are none" in complaint("here")
    for name in ("juwels", "lumi"):
        Path(f"slurm/sites/{name}.toml").touch()
    told = complaint("jewels")
    assert 'unknown site "jewels" (did you mean juwels?)' in told
    assert "juwels, lumi" in told
    assert "`hpctrain new site plain` writes plain.toml" in told
    assert "`hpctrain new site cray` writes cray.toml" in complaint("cray")
    assert "slurm/sites" not in told


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("partitoin = 'a'", "unknown key partitoin (did you mean partition?); a site profile has partition, account"),
        ("launcher = 'aprun'", 'launcher is "aprun", but must be one of mpirun, srun, srun-pmix, srun-pmi2, and then'),
        ("launcher = ''", "but must be one of mpirun"),
        ('launcher = "srun \'"', "but must be one of mpirun"),
        ("launcher = 'srun -c $CORES'", "options without variables"),
        ("gpus_per_node = 'four'", 'gpus_per_node is "four", but must be a whole number, at least 0'),
        ("partition = 'a b'", 'partition is "a b", but must be text without spaces'),
        ("threads_per_core = 3", "threads_per_core is 3, but must be a whole number, at least 0 and at most 2"),
        ("scratch = '$NO_WORK/x'", 'scratch is "$NO_WORK/x", which contains a variable that is not set'),
        ("modules = 'gcc'", 'modules is "gcc", but must be a list of texts'),
        ("account = \n", "slurm/sites/bad.toml: Invalid value (at line 1"),
    ],
)
def test_what_is_wrong_is_told(text: str, message: str) -> None:
    assert message in complaint("bad", text)
