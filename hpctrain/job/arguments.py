"""Common parts of command lines with options: one-line errors, and checked integers."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, NoReturn, ParamSpec

from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.limits import check_flags

P = ParamSpec("P")


class Parser(argparse.ArgumentParser):
    """Shows description and epilog unchanged, and leaves the exit code to the command."""

    def __init__(self, prog: str, **options: Any) -> None:
        """`prog` is the command as the user types it, `python -m hpctrain.submit`; `options` are those of
        argparse.ArgumentParser.
        """
        super().__init__(prog, formatter_class=argparse.RawDescriptionHelpFormatter, **options)

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Also raises InputError for numbers past their limits."""
        return self._within_limits(super().parse_args(args, namespace))

    def parse_intermixed_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Also raises InputError for numbers past their limits."""
        return self._within_limits(super().parse_intermixed_args(args, namespace))

    def _within_limits(self, given: argparse.Namespace) -> argparse.Namespace:
        options = (action for action in self._actions if action.option_strings)
        check_flags({option.option_strings[-1]: getattr(given, option.dest, None) for option in options})
        return given

    def error(self, message: str) -> NoReturn:
        """Raise InputError, so that the command prints one line, once for all ranks."""
        raise InputError(f"{message}; see {self.prog} --help")


def reporting_errors(command: Callable[P, int]) -> Callable[P, int]:
    """Decorator for a command that returns its exit code: an HpctrainError becomes one message, and its exit code."""

    @wraps(command)
    def run(*arguments: P.args, **options: P.kwargs) -> int:
        try:
            return command(*arguments, **options)
        except HpctrainError as error:
            say(f"hpctrain: {error}", file=sys.stderr)
            return error.exit_code

    return run


def at_least(least: int) -> Callable[[str], int]:
    """The type of an integer option with a minimum of `least`."""

    def read(text: str) -> int:
        if not (text.isascii() and text.isdecimal()) or int(text) < least:
            raise argparse.ArgumentTypeError(f"{text} is not an integer of at least {least}")
        return int(text)

    return read


count = at_least(0)
positive = at_least(1)
