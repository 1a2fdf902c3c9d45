"""Fatal errors: one message says why, and every rank ends within seconds."""

from __future__ import annotations

import socket
import sys
import time
import traceback
from contextlib import redirect_stderr, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn

from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError, InputError
from hpctrain.resilience.peers import has_reported

if TYPE_CHECKING:
    from hpctrain.comm.communicator import Communicator

# Most mistakes, in the input as in a user's own code, occur on all ranks at once. Rank 0 then prints the message and
# ends the others; they wait this long before they print their own.
SECONDS_FOR_RANK_0 = 1.0
# If rank 0 takes longer on a busy machine, the others print one after another, with this delay between them.
_SECONDS_APART = 0.5
_MOST_TURNS = 5
# If all ranks end with the same error, rank 0 gets more time, e.g. to draw the curves.
_SECONDS_IF_EVERYWHERE = 30.0


def exit_code(error: BaseException) -> int:
    """The exit code of a job that ends by `error`."""
    return error.exit_code if isinstance(error, HpctrainError) else 1


def describe(error: BaseException, comm: Communicator, log: Path | None) -> str:
    """The final message: the text of an input error; for other errors also the rank, the host and the log."""
    if isinstance(error, InputError):
        return f"hpctrain: {error}"
    words = f"{error}" if isinstance(error, HpctrainError) else f"{type(error).__name__}: {error}"
    where = f"; traceback in {log}" if log is not None else ""
    return f"hpctrain: rank {comm.rank} of {comm.size} on {socket.gethostname()} failed: {words}{where}"


def refuse(error: HpctrainError, prints: bool) -> int:
    """Return the exit code for an error that all ranks have, and that one of them `prints`. Needs no connection."""
    if prints:
        say(f"hpctrain: {error}", file=sys.stderr)
    else:
        time.sleep(SECONDS_FOR_RANK_0)  # a launcher ends all ranks when the first has failed: let rank 0 print first
    return error.exit_code


def end_world(error: BaseException, comm: Communicator, log: Path | None) -> NoReturn:
    """Write the traceback to `log`, print one message, and end every rank with the error's exit code.

    The rank that failed calls; the others need not. Where no log can be written, the traceback is printed.
    """
    has_reported()
    trace = "".join(traceback.format_exception(error))
    written = log is not None and _append(log, trace)
    if isinstance(error, HpctrainError) and error.is_vague:
        time.sleep(SECONDS_FOR_RANK_0 + _SECONDS_APART * min(comm.size, _MOST_TURNS))
    is_consequence = isinstance(error, HpctrainError) and error.is_consequence
    if turn := _MOST_TURNS + 1 if is_consequence else min(comm.rank, _MOST_TURNS):
        is_everywhere = isinstance(error, HpctrainError) and error.is_everywhere
        patience = _SECONDS_IF_EVERYWHERE if is_everywhere else SECONDS_FOR_RANK_0
        time.sleep(patience + _SECONDS_APART * (turn - 1))
    if not written and not isinstance(error, HpctrainError):
        _say(trace)
    _say(describe(error, comm, log if written else None) + "\n")
    comm.abort(exit_code(error))


def end_for_lost_rank(loss: BaseException, comm: Communicator) -> NoReturn:
    """Report a lost rank, and end all others at once, before the launcher does. Any thread may call it."""
    _say(f"hpctrain: {loss}\n")
    comm.abort(exit_code(loss))


def end_world_on_exceptions(comm: Communicator, log: Path | None = None) -> None:
    """Install an exception hook: an uncaught exception ends every rank as `end_world` does."""
    stderr = (
        sys.stderr
    )  # torch.distributed calls this hook with another one, whose text it prints when the hook returns

    def end(_: type[BaseException], error: BaseException, __: TracebackType | None) -> None:
        with redirect_stderr(stderr):
            end_world(error, comm, log)

    sys.excepthook = end


def _say(text: str) -> None:
    """Print to standard error; errors are ignored, because the other ranks must end in any case."""
    with suppress(OSError):
        say(text, end="", file=sys.stderr)


def _append(path: Path, text: str) -> bool:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a", encoding="utf-8") as file:
            say(text, end="", file=file)
    except OSError:
        return False
    return True
