"""The command that the supervisor prints after a breakpoint."""

import shlex

import pytest

from hpctrain.supervise.__main__ import main
from hpctrain.supervise.debug_command import debug_advice


@pytest.mark.parametrize(
    "words",
    [
        "-- a.py --hf-token hunter2",
        "-- a.py --API-KEY=hunter2",
        "data.path=https://me:hunter2@host/a.csv",
        "'checkpoint.key_command=echo hunter2'",
        "'task.options={password = \"hunter2\"}'",
    ],
)
def test_secrets_are_hidden(words):
    advice = debug_advice(shlex.split(words), 0, None)
    assert "hunter2" not in advice
    assert "Replace ***" in advice


def test_other_arguments_stay():
    words = ["checkpoint.key_file=secret/my.key", "--", "a.py", "--use_auth_token", "--max-tokens", "5", "it's $x"]
    command = debug_advice(words, 3, None).splitlines()[-1]
    assert shlex.split(command)[6:] == ["--debug", "3", *words]


def test_a_rank_that_does_not_exist_is_refused(capsys):
    assert main(["--ranks", "2", "--debug", "2"]) == 2
    assert "--debug 2 is no rank: give one from 0 to 1" in capsys.readouterr().err
