"""The centres' profiles and those of docs/centres.md: their batch scripts run, up to the Python of one rank.

The supervisor is real. Stand-ins for the centre's commands note their arguments, and pass control on.
"""

from __future__ import annotations

import getpass
import json
import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from hpctrain import new, submit
from hpctrain.slurm.site import load_site

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "centres.md").read_text()
PYTHON = sys.executable
EXAMPLES = {"cpu", "cray", "gpu", "plain"}

NOTE = 'printf "%q " "${0##*/}" "$@" >>~/calls; echo >>~/calls\n'
# The program of a step or a container begins with a shell. The container's probe for MPICH finds none.
PASS_ON = NOTE + 'while [[ $# -gt 0 && $1 != @(sh|bash) ]]; do shift; done\n[ $# -gt 0 ] && exec "$@"'
LAUNCH = NOTE + 'while [[ $1 == -* || $1 == @([0-9]*|ppr:*|none) ]]; do shift; done\nexec "$@"'
# A rank ends as for bad input, which the supervisor does not retry.
RANK = f"""\
[[ $* == *hpctrain.supervise* ]] && exec {shlex.quote(PYTHON)} "$@"
exec {shlex.quote(PYTHON)} -ISc 'import json, os, sys
json.dump([sys.argv[1:], dict(os.environ)], open("rank.json", "w"))
sys.exit(2)' "$0" "$@"
"""
STAND_INS = {
    **dict.fromkeys(("bin/module", "bin/conda", "bin/virtualenv", "bin/scontrol", "node/env/bin/pip"), NOTE),
    **dict.fromkeys(("bin/singularity", "bin/apptainer", "bin/shifter"), PASS_ON),
    **dict.fromkeys(("bin/srun", "bin/mpirun"), LAUNCH),
    **dict.fromkeys(("bin/python", "image-venv/bin/python", "node/env/bin/python"), RANK),
    "sc_venv_template/activate.sh": "module load of-the-template",
}
RELEASE = "u24r70f21m50t210-20260415_130625"
MASKS = "0x00fe000000000000,0xfe00000000000000,0x0000000000fe0000,0x00000000fe000000,0x00000000000000fe,"
MASKS += "0x000000000000fe00,0x000000fe00000000,0x0000fe0000000000"
WITHOUT_MPI, OFFLINE = {"HPCTRAIN_LAUNCHER": "torch"}, {"HF_HUB_OFFLINE": "1"}


@dataclass
class Recipe:
    """What a job on two nodes must do. ~ is the working directory, and %u the user."""

    directives: str
    launch: str
    before: list[str] = field(default_factory=list)
    python: str = "~/bin/python"
    variables: dict[str, str] = field(default_factory=dict)
    scratch: str = ""
    flags: str = ""


RECIPES = {
    "alliance": Recipe(
        "--account=PROJECT --ntasks-per-node=1 --cpus-per-task=12 --gpus-per-node=a100:1",
        "srun -n 2 --wait=30 --cpus-per-task=12",
        [
            "module load StdEnv/2023 python/3.12",
            "virtualenv --no-download ~/node/env",
            "pip install --no-index --find-links ~/wheels hpctrain[torch]",
        ],
        "~/node/env/bin/python",
        OFFLINE,
        "/scratch/%u/",
        "--gpus-per-node 1",
    ),
    "alps": Recipe(
        "--account=PROJECT --ntasks-per-node=4 --cpus-per-task=72 --gpus-per-node=4",
        "srun -n 8 --wait=30 --cpus-per-task=72 --environment=./edf.toml",
        python="~/image-venv/bin/python",
        variables=WITHOUT_MPI,
        scratch="/capstor/scratch/cscs/%u/",
    ),
    "frontier": Recipe(
        "--partition=batch --account=PROJECT --ntasks-per-node=8 --cpus-per-task=7 --network=disable_rdzv_get",
        "srun -n 16 --wait=30 --cpus-per-task=7 --gpus-per-task=1 --gpu-bind=closest",
        [
            "module load PrgEnv-gnu/8.7.0 cpe/26.03 miniforge3/23.11.0-0 rocm/7.1.1 rccl-net-plugin "
            "craype-accel-amd-gfx90a",
            "conda activate ENVIRONMENT",
        ],
        variables={"NCCL_SOCKET_IFNAME": "hsn0,hsn1,hsn2,hsn3", **OFFLINE},
        scratch="/lustre/orion/PROJECT/scratch/%u/",
    ),
    "isambard_ai": Recipe(
        "--partition=workq --ntasks-per-node=4 --cpus-per-task=72 --gpus-per-node=4",
        "srun -n 8 --mpi=pmi2 --wait=30 --cpus-per-task=72 apptainer exec --nv --bind ~ pytorch.sif /host/adapt.sh",
        ["module load brics/nccl brics/apptainer-multi-node"],
        "~/image-venv/bin/python",
        {"HPCTRAIN_POLL_SECONDS": "60", **WITHOUT_MPI},
    ),
    "jean_zay": Recipe(
        "--account=PROJECT@v100 --ntasks-per-node=4 --cpus-per-task=10 --hint=nomultithread --gres=gpu:4",
        "srun -n 8 --wait=30 --cpus-per-task=10",
        ["module purge", "module load pytorch-gpu/py3/2.8.0"],
        variables=WITHOUT_MPI | OFFLINE,
    ),
    "jureca": Recipe(
        "--partition=dc-gpu --account=PROJECT --ntasks-per-node=4 --cpus-per-task=32 --gres=gpu:4",
        "srun -n 8 --wait=30 --cpus-per-task=32 --cpu_bind=none",
        ["module load of-the-template"],
        variables={"CUDA_VISIBLE_DEVICES": "0,1,2,3", "GLOO_SOCKET_IFNAME": "ib0", **WITHOUT_MPI, **OFFLINE},
        scratch="/p/scratch/PROJECT/%u/",
    ),
    "leonardo": Recipe(
        "--partition=boost_usr_prod --account=PROJECT --ntasks-per-node=4 --cpus-per-task=8 --gres=gpu:4",
        "srun -n 8 --wait=30 --cpus-per-task=8",
        ["module purge", "module load python/3.11.7"],
        variables={"NCCL_NET": "IB", **OFFLINE},
    ),
    "lumi": Recipe(
        "--partition=standard-g --account=PROJECT --ntasks-per-node=8 --cpus-per-task=7 --gpus-per-node=8 "
        "--mem-per-gpu=60G",
        f"srun -n 16 --wait=30 --cpus-per-task=7 --cpu-bind=mask_cpu:{MASKS} singularity run "
        f"/appl/local/laifs/containers/lumi-multitorch-{RELEASE}/lumi-multitorch-full-{RELEASE}.sif",
        [
            "module purge",
            "module use /appl/local/laifs/modules",
            "module load lumi-aif-singularity-bindings",
            "mkdir -p /tmp/miopen-cache-ada /tmp/miopen-config-ada",
        ],
        "~/image-venv/bin/python",
        {"MIOPEN_USER_DB_PATH": "/tmp/miopen-config-ada", **WITHOUT_MPI},
        "/scratch/PROJECT/%u/",
    ),
    "marenostrum5": Recipe(
        "--partition=acc --account=PROJECT --ntasks-per-node=4 --cpus-per-task=20 --gres=gpu:4 --qos=acc_ehpc",
        "srun -n 8 --wait=30 --cpus-per-task=20",
        ["module load intel mkl impi hdf5 python/3.11.5-gcc"],
        variables={"NCCL_SOCKET_IFNAME": "ib0,ib1,ib2,ib3", **OFFLINE},
        scratch="/gpfs/scratch/PROJECT/%u/",
    ),
    "perlmutter": Recipe(
        "--account=PROJECT --ntasks-per-node=4 --cpus-per-task=32 --gpus-per-node=4 --constraint=gpu --qos=regular "
        "--image=nersc/pytorch:25.06.01 --module=gpu,nccl-plugin",
        "srun -n 8 --wait=30 --cpus-per-task=32 shifter --env PYTHONUSERBASE=~/image-user",
        variables={"FI_MR_CACHE_MONITOR": "userfaultfd", "CUDA_VISIBLE_DEVICES": "3,2,1,0", **WITHOUT_MPI},
    ),
    "princeton": Recipe(
        "--ntasks-per-node=2 --cpus-per-task=8 --gres=gpu:2",
        "srun -n 4 --wait=30 --cpus-per-task=8",
        ["module purge", "module load anaconda3/2023.9", "conda activate torch-env"],
        variables=OFFLINE,
        flags="--gpus-per-node 2 --cores-per-rank 8",
    ),
    "vista": Recipe(
        "--partition=gh --ntasks-per-node=1 --cpus-per-task=72",
        "mpirun -n 2 --map-by ppr:1:node --bind-to none",
        ["module load gcc cuda python3"],
    ),
}
ROUTES = {
    "Module": Recipe("", "srun -n 2 --wait=30", ["module load pytorch"]),
    "Conda": Recipe("", "srun -n 2 --wait=30", ["module load miniforge3", "conda activate train"]),
    "Container": Recipe(
        "", "srun -n 2 --wait=30 apptainer exec --nv --bind ~ pytorch.sif", python="image-venv/bin/python"
    ),
}
IN_EVERY_SCRIPT = ("--job-name", "--nodes", "--output", "--no-kill", "--signal", "--requeue", "--open-mode", "--mem=")


@pytest.fixture(autouse=True)
def _login_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SCRATCH", raising=False)
    # No test writes outside of its folder and the supervisor's memory.
    mkdir = f'if [[ $* == *miopen* ]]; then {NOTE} else PATH={os.defpath} exec mkdir "$@"; fi'
    for name, text in {**STAND_INS, "bin/mkdir": mkdir}.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/bash\n{text}\n")
        path.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "bin" / "python"))
    Path("rain.py").touch()
    Path(".bash_profile").write_text(f"unset -f module; unset BASH_ENV; PATH={tmp_path}/bin:{os.defpath}\n")


def batch_script(capsys, *arguments):
    capsys.readouterr()
    code = submit.main(["--dry-run", *arguments])
    printed = capsys.readouterr()
    assert code == 0, printed.err
    return printed.out


def run_job(script, recipe):
    """Run it as Slurm would, and compare what it starts with the recipe."""
    home = str(Path.cwd())
    options = dict(re.findall(r"^#SBATCH --([\w-]+)=(.*)", script, re.MULTILINE))
    environment = {
        "PATH": f"{home}/bin:{os.defpath}",
        "HOME": home,
        "USER": "ada",
        "TMPDIR": f"{home}/node",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NAME": "rain",
        "SLURM_JOB_NUM_NODES": "2",
        "SLURM_GPUS_ON_NODE": options["ntasks-per-node"],
        "SLURM_TMPDIR": f"{home}/node",
        "SLURM_NTASKS": str(2 * int(options["ntasks-per-node"])),
        "SLURM_CPUS_PER_TASK": options.get("cpus-per-task", ""),
    }
    Path("job.sbatch").write_text(script)
    job = subprocess.run(
        ["bash", "job.sbatch", "run.dir=run"], env=environment, capture_output=True, text=True, timeout=60
    )
    assert job.returncode == 2, job.stderr
    assert not re.search(r"job.sbatch:|/dev/fd/|the set-up", job.stderr)  # complaints of bash, or of a line

    calls = [" ".join(shlex.split(line)).replace(home, "~") for line in Path("calls").read_text().splitlines()]
    before = [call for call in calls if call.startswith(("module", "conda", "virtualenv", "pip", "mkdir"))]
    assert [call for call in before if call != "conda shell.bash hook"] == recipe.before
    launch = next(call for call in calls if "rain.py" in call)
    assert launch.partition(" sh -c ")[0] == recipe.launch
    command, variables = json.loads(Path("rank.json").read_text())
    assert command[0].replace(home, "~") == recipe.python
    assert command[1:3] == ["-X", f"hpctrain_ranks={environment['SLURM_NTASKS']}"]
    assert command[-1] == "rain.py"
    assert {name: variables.get(name) for name in recipe.variables} == recipe.variables
    return calls


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("name", RECIPES)
def test_the_batch_script_follows_the_recipe_of_the_centre(name, capsys):
    recipe = RECIPES[name]
    assert new.main(["site", name]) == 0
    flags = recipe.flags or f"--gpus-per-node {load_site(name).gpus_per_node}"
    script = batch_script(capsys, "--site", name, "--nodes", "2", *flags.split(), "--", "rain.py")

    directives = re.findall(r"^#SBATCH (.*)", script, re.MULTILINE)
    assert {option for option in directives if not option.startswith(IN_EVERY_SCRIPT)} == set(recipe.directives.split())
    assert f"--output={recipe.scratch.replace('%u', getpass.getuser())}runs/rain/slurm-%j.log" in directives
    calls = run_job(script, recipe)
    if name == "alliance":
        assert calls[1].startswith("srun --ntasks=2 --ntasks-per-node=1 bash ")


def test_a_job_of_the_alliance_ends_if_a_node_cannot_install_hpctrain(capsys):
    Path("node/env/bin/pip").write_text("#!/bin/sh\nexit 1\n")
    new.main(["site", "alliance"])
    environment = {"PATH": f"{Path.cwd()}/bin:{os.defpath}", "HOME": str(Path.cwd()), "SLURM_TMPDIR": "node"}
    script = batch_script(capsys, "--site", "alliance")
    assert subprocess.run(["bash", "-c", script], env=environment, timeout=60).returncode == 1
    assert not Path("rank.json").exists()


@pytest.mark.parametrize("name", RECIPES)
def test_a_profile_says_where_it_is_from_and_what_is_left_to_do(name, capsys):
    new.main(["site", name])
    assert "#SBATCH" in batch_script(capsys, "--site", name)
    text = Path(f"{name}.toml").read_text()
    head = text.partition("\n\n")[0]
    assert "Unconfirmed" in head
    assert re.search(r"^# Sources?(, second hand)?: https://", head, re.MULTILINE)
    assert "pip install" in head
    for line in text.removeprefix(head).splitlines():
        assert "FILL IN" in line or not re.search("PROJECT|ENVIRONMENT|FOLDER", line)
    (row,) = re.findall(rf"^\| `{name}` \|.*", PAGE, re.MULTILINE)
    assert ("second hand" in row) == (", second hand:" in head)


def test_every_centre_has_a_recipe_here():
    assert set(new.KINDS["site"].names()) == EXAMPLES | RECIPES.keys()


@pytest.mark.parametrize("route", ROUTES)
def test_the_routes_of_the_page_start_the_ranks(route, capsys):
    section = PAGE.partition(f"\n## {route}\n")[2]
    Path("centre.toml").write_text(re.search(r"```ini\n(.*?)```", section, re.DOTALL)[1])
    run_job(batch_script(capsys, "--site", "centre", "--nodes", "2", "--", "rain.py"), ROUTES[route])


def test_the_commands_of_the_page_are_accepted(capsys):
    commands = [
        shlex.split(line, comments=True) for line in re.findall(r"^hpctrain ((?:new|submit) .*)", PAGE, re.MULTILINE)
    ]
    assert [command[0] for command in commands] == ["new", "submit", "new", "submit", "submit"]
    for command, *arguments in commands:
        if command == "new":
            assert new.main(arguments) == 0
        else:
            assert "#SBATCH --gpus-per-node=8\n" in batch_script(capsys, *arguments)
