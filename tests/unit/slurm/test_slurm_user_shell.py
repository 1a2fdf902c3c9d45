"""A batch script beside its user's shell code, with the real supervisor, and a Slurm and a rank of a few lines."""

import json
import os
import shlex
import signal
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.pairs import covering
from support.waiting import wait_for

from hpctrain import submit
from hpctrain.launch.command import in_container

BASH = os.environ.get("HPCTRAIN_TEST_BASH", "/bin/bash")
PROGRAMS = {
    "srun": 'while [[ $1 = -* ]]; do [ "$1" = -n ] && shift; shift; done; exec "$@"',
    "scontrol": 'echo "$@" >>~/calls; echo "JobId=1 JobState=RUNNING "',
    "sbatch": '[ "$1" = --test-only ] && exit; n=$((1 + $(ls ~ | grep -c ^script-))); cat >~/script-$n; echo $n',
    **dict.fromkeys(("sinfo", "squeue", "sacct", "scancel"), 'echo "${0##*/}" "$@" >>~/calls'),
}
ENTERS = {
    "as_given": 'exec "$@"',
    "as_docker_image": 'for word; do line+=" \\"$word\\""; done; exec sh -c "exec $line"',
    "as_eval": 'eval exec "$@"',
    "as_one_text": 'set -u; exec bash -c "exec $*"',
    "as_both": 'exec as_docker_image as_one_text "$@"',
    "as_both_reversed": 'exec as_one_text as_docker_image "$@"',
}
RANK = """\
import json, os, pathlib, resource, sys, time
home = pathlib.Path.home()
seen = {"arguments": sys.argv[sys.argv.index("train.py") + 1 :], "folder": os.getcwd(), "variables": dict(os.environ)}
seen.update(umask=os.umask(0), files=resource.getrlimit(resource.RLIMIT_NOFILE)[0], has_data=(home / "data").exists())
(home / "new").write_text(json.dumps(seen))
(home / "new").rename(home / "seen")
while (home / "wait").exists():
    if pathlib.Path(os.environ["HPCTRAIN_SUPERVISOR"], "stop.json").exists():
        sys.exit(75)
    time.sleep(0.02)
sys.exit(2)
"""
ARGUMENTS = ["a  b", "it's", '"$HOME"', "$(touch no)", "`touch no`", "\\n", "*", "é\n;", ""]


class Account:
    """A user's home, with the folder from which jobs are submitted."""

    def __init__(self, home, monkeypatch, folder="work"):
        self.home, self.folder = home, home / folder
        (home / "bin").mkdir()
        self.folder.mkdir()
        (home / "rank.py").write_text(RANK)
        rank = f'exec {shlex.quote(sys.executable)} -IS ~/rank.py "$@"'
        for name, text in {**PROGRAMS, **ENTERS, "rank": rank}.items():
            self.program(name, text)
        self.login("")
        (self.folder / "train.py").touch()
        monkeypatch.chdir(self.folder)
        monkeypatch.setenv("HOME", str(home))
        monkeypatch.setenv("PATH", f"{home}/bin:{os.defpath}")

    def program(self, name, text):
        (self.home / "bin" / name).write_text(f"#!/bin/bash -p\n{text}\n")
        (self.home / "bin" / name).chmod(0o755)

    def login(self, text):
        module = 'module() { [[ $* != *old* ]] || { echo "no such module" >&2; return 1; }; export LOADED=$2; }'
        (self.home / ".bash_profile").write_text(f"unset BASH_ENV; PATH=~/bin:{os.defpath}\n{module}\n{text}\n")

    def submit(self, *words, **profile):
        profile = {"launcher": "srun", "python": "rank", **profile}
        Path("site.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in profile.items()))
        assert submit.main(["--site", "site", *words, "--", "train.py", *ARGUMENTS]) == 0

    def start(self, number=1, **variables):
        (self.home / "seen").unlink(missing_ok=True)
        job = {"SLURM_JOB_ID": str(number), "SLURM_JOB_NAME": "train", "SLURM_JOB_NUM_NODES": "1"}
        environment = {"HOME": str(self.home), "PATH": os.environ["PATH"], **job, **variables}
        with open(self.home / "log", "a") as log:
            command = [BASH, "-p", self.home / f"script-{number}"]
            return subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)

    def run(self, **variables):
        return self.start(**variables).wait(60)

    def run_to_its_limit(self, number, **variables):
        (self.home / "wait").touch()
        job = self.start(number, **variables)
        try:
            wait_for(lambda: self.seen or job.poll() is not None)
            job.send_signal(signal.SIGUSR1)
            return job.wait(20)
        finally:
            (self.home / "wait").unlink()

    def text(self, name):
        return (self.home / name).read_text() if (self.home / name).exists() else ""

    @property
    def seen(self):
        return json.loads(self.text("seen") or "{}")


@pytest.fixture
def account(tmp_path, monkeypatch):
    return Account(tmp_path, monkeypatch)


OPTIONS = [
    "",
    "set -Eeuo pipefail",
    "set -axfCT",
    "set -o posix; IFS=,",
    "shopt -s nullglob failglob; set -- a; exec 9>lock",
]
TRAPS = ["", "trap 'exit 0' USR1 TERM", "trap 'rm ~/data; exit 3' EXIT", "trap 'rm ~/data; kill 0' EXIT; trap '' ERR"]
LOGINS = [
    "",
    "cd /; set -eu",
    "export job=x code=0 pid=1 run_dir=/ job_dir=/ python=x ranks=9; quote() { :; }; export -f quote",
]
FOLDERS = ["work", 'it\'s $HOME `a` "b" *']
CASES = covering(product(OPTIONS, TRAPS, LOGINS, FOLDERS, ENTERS, [False, True]))


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(("options", "trap", "login", "folder", "enter", "chain"), CASES, ids=range(len(CASES)))
def test_a_job_is_continued_after_its_time_limit_whatever_its_shell_does(
    tmp_path, monkeypatch, options, trap, login, folder, enter, chain
):
    account = Account(tmp_path, monkeypatch, folder)
    account.login(login)
    (tmp_path / "env.sh").write_text(f"{options}\n{trap}\nexport CHOSEN='a b'\n")
    setup = ["touch ~/data", "source ~/env.sh", f"wrapper={enter}"]
    account.submit(*["--chain=2"] * chain, modules=["cuda"], setup=setup, enter="$wrapper")
    inherited = {"SHELLOPTS": "errexit:nounset", "BASH_ENV": str(tmp_path / "env.sh")} if chain else {}

    assert account.run_to_its_limit(1, **inherited) == 75, account.text("log")
    seen = account.seen
    assert (seen["arguments"], seen["folder"], seen["has_data"]) == (ARGUMENTS, str(account.folder), True)
    assert (seen["variables"]["CHOSEN"], seen["variables"]["LOADED"]) == ("a b", "cuda")
    assert seen["variables"]["HPCTRAIN_SETTINGS"].endswith("run.dir=runs/train/slurm-1")
    assert (tmp_path / "data").exists() == ("EXIT" not in trap)
    assert not list(tmp_path.rglob("no"))
    assert ("requeue 1" in account.text("calls")) == (not chain)
    if chain:
        assert "scancel" not in account.text("calls")
        assert account.start(2).wait(60) == 2
        assert account.seen["variables"]["HPCTRAIN_SETTINGS"].endswith("run.dir=runs/train/slurm-1")


@given(st.lists(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0")), max_size=3), st.data())
def test_any_words_pass_any_enter(words, data):
    enter = data.draw(st.sampled_from([text for name, text in ENTERS.items() if "both" not in name]))
    command = ["bash", "-c", enter, "enter", *in_container(shlex.join(["printf", "%s\\0", "first", *words]))]
    assert subprocess.check_output(command).decode().split("\0")[1:-1] == words


def test_the_job_gets_variables_functions_limits_and_umask(account):
    setup = [
        "export job=mine; unset GONE",
        "f() { :; }; export -f f",
        "ulimit -n 500; umask 027",
        "cat <<END >text",
        "END_OF_SETUP",
        "END",
    ]
    account.submit(setup=[*setup, "mkdir made && test -d $_ && export MADE=$_"])
    assert account.run(GONE="1") == 2
    variables = account.seen["variables"]
    assert (variables["job"], variables["MADE"], "GONE" in variables) == ("mine", "made", False)
    assert (account.seen["files"], account.seen["umask"]) == (500, 0o027)
    assert Path("text").read_text() == "END_OF_SETUP\n"


def test_a_setup_may_outlast_the_timeout_of_idle_shells(account):
    account.login("readonly TMOUT")
    account.submit(modules=["cuda"], setup=["trap 'rm ~/data' EXIT", "touch ~/data", "sleep 1.2"])
    account.program("rank", f'sleep 1.2; exec {shlex.quote(sys.executable)} -IS ~/rank.py "$@"')
    assert account.run(TMOUT="1") == 2
    assert account.seen["has_data"]


def test_a_run_lies_in_the_folder_that_setup_chooses_and_is_linked_from_its_log(account):
    (account.home / "other").mkdir()
    (account.home / "other/train.py").touch()
    account.submit(setup=["cd ~/other"])
    assert account.run_to_its_limit(1) == 75
    assert account.seen["folder"] == str(account.home / "other")
    assert Path("runs/train/slurm-1/.requeues-1").samefile(account.home / "other/runs/train/slurm-1/.requeues-1")


@pytest.mark.parametrize(
    ("setup", "line", "output"),
    [
        (["module load old"], "module load old", "no such module"),
        (
            ["trap 'echo a; echo b' EXIT", "true; module load old; true"],
            "true; module load old; true",
            "no such module",
        ),
        (["source nested.sh"], "source nested.sh", "no such module"),
        (["source missing.sh"], "source missing.sh", "missing.sh: No such file"),
        (["source ~/missing.sh && echo ok"], "source ~/missing.sh && echo ok", "missing.sh: No such file"),
        (["true && module load old && echo ok"], "true && module load old && echo ok", "no such module"),
        (["cd nowhere"], "cd nowhere", "nowhere: No such file"),
        (["cd nowhere && echo ok"], "cd nowhere && echo ok", "nowhere: No such file"),
        (["conda activate other"], "conda activate other", "no such environment"),
        (["trap 'echo a; echo b' EXIT", "cp a b || exit 1"], "cp a b || exit 1", "cannot stat"),
        (["set -e", "cp a b"], "cp a b", "cannot stat"),
        (["set -u", "echo $UNSET"], "echo $UNSET", "unbound variable"),
        (["false --token hush || exit 1"], "false ...", ""),
    ],
)
def test_a_failure_of_the_setup_ends_the_job_with_its_line_and_output(account, setup, line, output):
    account.program("conda", "echo no such environment >&2; exit 1")
    Path("nested.sh").write_text("false\nmodule load old\ntrue\n")
    account.submit(modules=["cuda"], setup=[*setup, "touch later"])
    assert account.run() == 1
    before, _, after = account.text("log").partition("the set-up has ended the job, with exit code 1, in: ")
    assert (after.splitlines()[0], output in before) == (line, True)
    assert not account.seen
    assert not Path("later").exists()
    assert ("in line 2 of nested.sh: module load old" in after) == ("nested" in line)


@pytest.mark.parametrize(("login", "module"), [("", "old"), ("exit 0", "cuda"), ("exec true", "cuda")])
def test_a_job_without_its_modules_fails(account, login, module):
    account.login(login)
    account.submit(modules=[module])
    assert account.run() == 1
    assert not account.seen


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize(
    ("line", "is_named"),
    [
        ("mkdir .", True),
        ("cat missing | sort", True),
        ("yes | head -1", False),
        ("cp missing b && echo ok", True),
        ("f() { cp missing b; true; }; f", True),
        ("f() { cp missing b || true; module load cuda; }; f", False),
        ("n=0; ((n++)); let m=0; [[ -e missing ]]", False),
        ("env | grep ^NO_SUCH_NAME", True),
        ("module load cuda; false", True),
        ("source false.sh", True),
        ("source failing.sh", False),
        ("source false.sh intel64", True),
        ("source fallback.sh", False),
        ("source false.sh && echo ok", False),
        ("module load old; [ $? = 0 ] || module load new", False),
        ("source missing.sh; if [ $? != 0 ]; then true; fi", False),
        ("ml is-loaded old", True),
        ("mkdir ml ml", True),
        ("if module load old && true; then true; fi", False),
        ("module load old && true || true", False),
        ("module load old || module load new", False),
        ('[ -n "$UNSET" ] && echo set', False),
    ],
)
def test_a_job_goes_on_after_a_line_that_may_fail_in_a_right_script(account, line, is_named):
    Path("false.sh").write_text("[ -e missing ] && echo there\n")
    Path("fallback.sh").write_text("module load old\nif [ $? != 0 ]; then module load new; fi\n")
    account.program("ml", "exit 1")
    Path("failing.sh").write_text("source missing.sh\ncd nowhere\ntrue\n")
    account.submit(modules=["cuda"], setup=[line])
    account.run()
    assert account.seen
    assert (f"with exit code 1, in: {line}\n" in account.text("log")) == is_named


def test_a_setup_may_read_its_own_script(account):
    account.submit(setup=['cat "$0" >~/copy', 'cat "${BASH_SOURCE[0]}" -', "export LATER=${BASH_VERSINFO[0]}"])
    account.run()
    if int(account.seen["variables"]["LATER"]) >= 5:  # an older bash cannot change $0
        assert account.text("copy") == account.text("script-1")


def test_conda_activates_where_it_is_only_a_program(account):
    account.program("conda", "[ \"$1\" = shell.bash ] && echo 'conda() { export ACTIVE=$2; }'")
    account.submit(setup=["conda activate train"])
    account.run()
    assert account.seen["variables"]["ACTIVE"] == "train"


@pytest.mark.parametrize(
    ("setup", "chosen"),
    [([], "train"), (["PATH=~/module/bin:$PATH"], "module"), (["PATH=~/bare/bin:$PATH"], "train")],
)
def test_a_conda_environment_is_kept_unless_the_setup_chooses_another_with_hpctrain(
    account, monkeypatch, setup, chosen
):
    for name in ("train", "base", "module", "bare"):
        (account.home / name / "conda-meta").mkdir(parents=True)
        (account.home / name / "bin").mkdir()
        account.program(f"../{name}/bin/python", f'[ "$1" = -c ] && exit {int(name == "bare")}; echo {name} >~/chosen')
    for name in ("prefix", "base_prefix"):
        monkeypatch.setattr(sys, name, str(account.home / "train"))
    monkeypatch.setattr(sys, "executable", str(account.home / "train/bin/python"))
    account.login("PATH=~/base/bin:$PATH")
    account.submit(modules=["cuda"], setup=setup, python="")
    assert account.run() == 0
    assert account.text("chosen") == f"{chosen}\n"


def test_a_login_file_does_not_leave_the_submitting_conda_environment(account):
    account.login("conda() { export CONDA_PREFIX=$2 OF_ENVIRONMENT=$2; }; conda activate /base")
    account.submit(modules=["cuda"])
    account.run(CONDA_PREFIX="/train")
    assert account.seen["variables"]["OF_ENVIRONMENT"] == "/train"


def test_arguments_get_the_variables_that_the_job_has(account, monkeypatch):
    arguments = ["--data=$SLURM_TMPDIR/a", "${LOCAL}/b", "run-$SLURM_JOB_ID", "$LOCAL", "${model}/c", "costs $LOCAL/h"]
    monkeypatch.setattr(sys.modules[__name__], "ARGUMENTS", arguments)
    account.submit(setup=["export LOCAL=/local"])
    account.run(SLURM_TMPDIR="/tmp/a b")
    assert account.seen["arguments"] == ["--data=/tmp/a b/a", "/local/b", "run-1", *arguments[3:]]
