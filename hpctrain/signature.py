"""`python -m hpctrain.signature keygen|sign|verify`: the commands for model signatures."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.errors import InputError
from hpctrain.job.arguments import Parser, reporting_errors
from hpctrain.security.signing import signer, verify_signature, write_key_pair

_DESCRIPTION = """\
Sign a file of weights, the folder of a model or a finished run, and verify it. No network is used:

  python -m hpctrain.signature keygen lab.key                       writes lab.key and lab.key.pub
  python -m hpctrain.signature sign model.safetensors --key lab.key
  python -m hpctrain.signature verify model.safetensors --key lab.key.pub
"""
_EPILOG = "Exit codes: 0 done; 2 bad input, or the signature does not match. See docs/security.md."


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; returns the exit code."""
    parser = Parser("python -m hpctrain.signature", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("command", choices=("keygen", "sign", "verify"))
    parser.add_argument("path", metavar="PATH", type=Path, help="the file or folder; keygen: the new private key")
    parser.add_argument("--key", type=Path, metavar="FILE", help="sign: the private key; verify: the public one")
    given = parser.parse_args(arguments)
    if (given.command == "keygen") != (given.key is None):
        raise InputError(f"{given.command} {'takes no' if given.key else 'needs'} --key")
    if given.command == "keygen":
        say(f"keep {given.path} secret; give {write_key_pair(given.path)} to those who verify")
    elif given.command == "sign":
        say(f"{given.path} is signed in {signer(given.key)(given.path)}")
    else:
        verify_signature(given.path, given.key)
        say(f"{given.path} is as the owner of {given.key} has signed it")
    return 0


if __name__ == "__main__":
    sys.exit(main())
