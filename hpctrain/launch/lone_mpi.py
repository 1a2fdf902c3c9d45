"""Refuses a program that uses MPI itself in local ranks, where each process would be rank 0 of a world of one."""

from __future__ import annotations

import linecache
import os
import re
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from hpctrain.base.printable import say
from hpctrain.errors import InputError
from hpctrain.launch.environment import LOCAL, detect_launcher
from hpctrain.launch.supervision import tell_failure

_MACHINERY = ("importlib", "_frozen_importlib", "_frozen_importlib_external", "mpi4py")
# They import MPI only to find out whether it has started the ranks.
_ONLY_LOOKING = ("hpctrain", "lightning", "lightning_fabric", "pytorch_lightning")
_NOT_OF_USERS = {"hpctrain", "mpi4py", *sys.stdlib_module_names} - {"__main__"}
_MPI_WORLD = re.compile(r"\b(COMM_WORLD|MPIPoolExecutor|MPICommExecutor)\b")  # not OMPI_COMM_WORLD_RANK
_ONLY_PLACE = re.compile(r"\bCOMM_WORLD\.(rank|size|Get_rank|Get_size)\b")
_SECONDS_FOR_RANK_0 = 5.0  # to give the message for all ranks


def lone_mpi_text(user: str, size: int) -> str:
    """What goes wrong if `user`, a file or a module, uses MPI in so many local ranks, and what to do."""
    return (
        f"{user} uses MPI, but local ranks are started without it, so each of the {size} would be alone in "
        f"COMM_WORLD. Start the ranks with mpirun -n {size}, or give hpctrain's command --launcher mpirun"
    )


def names_mpi_world(source: str) -> bool:
    """Whether this code takes the communicator of all ranks, or mpi4py's pool of them."""
    return bool(_MPI_WORLD.search(source))


def check_import(mpi: ModuleType) -> None:
    """mpi4py.MPI is loaded. In a local rank, this ends the process if the user's own code takes its COMM_WORLD.

    Any other import gets a warning, because much code imports MPI without communicating. So does code that only asks
    for the rank or the size, as a test of whether mpirun has started it.
    """
    launcher = detect_launcher()
    if launcher.name != LOCAL or not launcher.size or launcher.size == 1:
        return
    importer = _holder(mpi) or _importer()
    name = importer.get("__name__", "hpctrain")
    source = "".join(linecache.getlines(importer["__file__"])) if _is_users_code(importer) else ""
    if names_mpi_world(_ONLY_PLACE.sub("", source)):
        text = lone_mpi_text(importer["__file__"], launcher.size)
        if launcher.rank:
            time.sleep(_SECONDS_FOR_RANK_0)
        tell_failure(text, InputError.exit_code)
        say(f"hpctrain: {text}", file=sys.stderr)
        sys.stdout.flush()
        os._exit(InputError.exit_code)  # a script may catch the errors of an import
    if launcher.rank == 0 and name.partition(".")[0] not in _ONLY_LOOKING:
        say(
            f"hpctrain: warning: {name} has imported mpi4py, in whose COMM_WORLD each local rank is alone. If it "
            "communicates with MPI, start the ranks with mpirun, or give hpctrain's command --launcher mpirun",
            file=sys.stderr,
        )


def _holder(mpi: ModuleType) -> Mapping[str, Any]:
    """The variables of a module of the user's that has imported MPI before hpctrain; empty if there is none."""
    objects = {id(mpi), id(mpi.COMM_WORLD), id(sys.modules["mpi4py"])}
    for module in [*sys.modules.values()]:
        if type(module) is ModuleType and _is_users_code(vars(module)):
            variables = dict(vars(module))
            if not objects.isdisjoint(map(id, variables.values())):
                return variables
    return {}


def _importer() -> Mapping[str, Any]:
    """The variables of the module whose import statement is running. Those of hpctrain if MPI was loaded earlier."""
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_globals.get("__name__") != "hpctrain.base.import_hooks":
        frame = frame.f_back
    while frame:
        name = frame.f_globals.get("__name__", "")
        if name != "hpctrain.base.import_hooks" and name.partition(".")[0] not in _MACHINERY:
            return frame.f_globals
        frame = frame.f_back
    return {}


def _is_users_code(variables: Mapping[str, Any]) -> bool:
    """Whether the module with these variables is the script, a part of its package, or not installed."""
    file, name = variables.get("__file__"), variables.get("__name__", "")
    package = (variables.get("__package__") or name).partition(".")[0]
    if not isinstance(file, str) or package in _NOT_OF_USERS:
        return False
    main_package = getattr(sys.modules["__main__"], "__package__", None) or ""
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)
    return name == "__main__" or package == main_package.partition(".")[0] or not is_installed
