"""`submit` takes sbatch's usual flags with their meanings, or names its own."""

import pytest

from hpctrain import submit
from hpctrain.errors import InputError
from hpctrain.slurm.sbatch_flags import with_our_flags
from hpctrain.study.runs.arguments import parse


@pytest.fixture
def dry_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(flags):
        code = submit.main(["model.engine=numpy", "--dry-run", *flags.split()])
        return code, *capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("-N 2 -t 1:00:00 -p gpu -A lab", "--nodes 2 --time 1:00:00 --partition gpu --account lab"),
        ("-N2 --ntasks-per-node=4 --mail-user a@example.org", "--nodes 2 --ranks-per-node 4 --mail a@example.org"),
        ("--mem 20G -q high --exclusive", "--option=--mem=20G --option=--qos=high --option=--exclusive"),
        ("-a 0-3 -d afterok:7", "--array 0-3 --dependency afterok:7"),
        ("--gpus 2", "--gpus-per-node 2"),
        ("--no 2 --gpus-per 2 --mi 1", "--nodes 2 --gpus-per-node 2 --min-ranks 1"),
    ],
)
def test_both_spellings_give_the_same_script(dry_run, theirs, ours):
    code, script, _ = dry_run(theirs)
    assert (code, script) == (0, dry_run(ours)[1])


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--nodes 4 --gpus 4", "as in --gpus-per-node 1"),
        ("-N 3 --gpus=4", "use --gpus-per-node N"),
        ("--gres=gpu:4", "use --gpus-per-node N"),
        ("-n 8", "use --nodes N and --ranks-per-node N"),
        ("--cpus-per-task 4", "use --cores-per-rank N"),
        ("-J rain", "run.name=NAME"),
        ("--mem", "--mem needs a value"),
    ],
)
def test_others_get_our_flag(dry_run, flags, advice):
    code, script, said = dry_run(flags)
    assert (code, script) == (2, "")
    assert advice in said


def test_a_study_refuses_gpus_of_several_nodes():
    with pytest.raises(InputError, match="--gpus-per-node 2"):
        parse(["--ranks", "2", "--submit", "--nodes", "2", "--gpus", "4"])


def test_the_value_of_our_own_flag_is_not_translated():
    words = ["--option", "--comment=my run"]
    assert with_our_flags(words) == words
