"""Errors that hpctrain raises, by kind.

The kind determines the exit code of the job. All of them are shown as a one-line message; any other exception is a bug,
in hpctrain or in a user's model, and is shown with a traceback.
"""

from errno import ENOMEM


class HpctrainError(Exception):
    """Base class of all errors that hpctrain raises. A job shows them as a message, without a traceback.

    Attributes:
        exit_code: the exit code of a job that this error ends.
        is_everywhere: whether all ranks are known to raise the error. Then only rank 0 prints it.
        is_consequence: whether an error on another rank has caused this error. That rank prints first.
        is_vague: whether another rank may have raised a more exact error. That rank prints first.
    """

    exit_code = 1
    is_everywhere = False
    is_consequence = False
    is_vague = False


class InputError(HpctrainError):
    """Base class of the errors that come from wrong input. Correct the input, and start again."""

    exit_code = 2


class SettingsError(InputError):
    """A setting or an argument is unknown, has a wrong type or value, or cannot be combined with another."""


class DataError(InputError):
    """A data file is missing, unreadable, or contains values that the job does not accept."""


class AuthenticationError(InputError):
    """An encrypted file or checkpoint was changed, cut or replaced."""


class MeshError(InputError):
    """The requested mesh does not fit the number of ranks."""


class ScheduleError(InputError):
    """The instructions of pipeline stages are inconsistent."""


class ModelError(InputError):
    """A model or a task cannot be built or used: for example, its factory is unknown, or a shape does not fit."""


class SignatureError(InputError):
    """A model cannot be signed, or does not match its signature."""


class EnvironmentProblem(InputError):
    """Something that the job needs is missing: a GPU, a package, or an MPI that matches the launcher."""


class MemoryShortage(EnvironmentProblem):
    """The model, a batch or the data do not fit into the memory that a rank has."""


class CommunicationError(HpctrainError):
    """Ranks cannot reach each other, or called a collective with arrays that do not match."""


class DeadlockError(CommunicationError):
    """Ranks wait in different calls, or for a rank that has ended: they would do so forever."""


class SharedMemoryError(EnvironmentProblem):
    """The ranks of a node cannot share the requested amount of memory."""


class CheckpointError(HpctrainError):
    """A checkpoint cannot be written or read."""


class CheckpointMismatchError(CheckpointError, InputError):
    """A checkpoint is intact, but of another model, optimizer or strategy than the settings ask for."""


class DivergenceError(HpctrainError):
    """Ranks have different weights or optimizer state, although these must be the same."""


class NonFiniteLossError(HpctrainError):
    """The loss became NaN or infinite."""


class Preempted(HpctrainError):
    """The job was asked to stop, has saved its state, and can be resumed."""

    exit_code = 75  # EX_TEMPFAIL of sysexits.h


class StoreUnavailableError(HpctrainError):
    """A remote store of data still fails after all retries. The job can be continued when the store is back."""

    exit_code = Preempted.exit_code


def is_out_of_memory(error: BaseException) -> bool:
    """Whether Python, NumPy, CuPy, torch or the system raised it because memory could not be allocated."""
    if isinstance(error, RuntimeError | TypeError):  # torch has a class only for the memory of a GPU
        texts = (
            "can't allocate memory",
            "std::bad_alloc",
            "size calculation overflowed",
            "Overflow when unpacking long",
        )
        return type(error).__name__ == "OutOfMemoryError" or any(text in str(error) for text in texts)
    return isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno == ENOMEM)
