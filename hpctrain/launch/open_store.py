"""A safe rendezvous for ranks that have only a store which strangers can read and write, such as that of torchrun.

Whoever could read the ranks' secret there, or change their addresses, could join the job and send it pickles. So the
ranks use the store only to agree on a private folder. If they have a secret already, they sign their entries instead.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import tempfile
import time
from pathlib import Path

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import RENDEZVOUS, SHARED_SECRET, Launcher, rendezvous_folder
from hpctrain.launch.rendezvous import Entries, PrivateFolder, Rendezvous, default_parent

_SECONDS_TO_APPEAR = 10.0  # for a file of another node


class SignedEntries:
    """Implements `Entries`. An entry of somebody who lacks the secret counts as missing."""

    def __init__(self, store: Entries, secret: bytes) -> None:
        self._store, self._secret = store, secret

    def __str__(self) -> str:
        return f"{self._store}, and need the same {SHARED_SECRET}"

    def put(self, name: str, text: str) -> None:
        """See `Entries`."""
        self._store.put(name, f"{self._signature(name, text)} {text}")

    def get(self, name: str) -> str:
        """See `Entries`."""
        signature, _, text = self._store.get(name).partition(" ")
        return text if hmac.compare_digest(signature.encode(), self._signature(name, text).encode()) else ""

    def remove(self) -> None:
        """See `Entries`."""
        self._store.remove()

    def _signature(self, name: str, text: str) -> str:
        return hmac.digest(self._secret, f"entry {name} {text}".encode(), "sha256").hex()


def agreed_folder(store: Entries, launcher: Launcher, stop_after: float) -> PrivateFolder:
    """A new folder that all ranks see. All ranks; raises EnvironmentProblem on all if there is none."""
    meeting = Rendezvous(store, launcher, stop_after)
    drawn = meeting.gather(secrets.token_hex(16))[0]
    name = hashlib.sha256(str(drawn).encode()).hexdigest()[:16]  # a stranger must not choose a path
    is_one_node = launcher.local_size == launcher.size
    parent = Path(rendezvous_folder() or (tempfile.gettempdir() if is_one_node else default_parent())).absolute()

    # Rank 0 leaves a file there, and the others look for it.
    folder, problem = None, ""
    try:
        folder = PrivateFolder(parent / f".hpctrain-rendezvous-{name}")
        if launcher.rank == 0:
            folder.put("shared", "yes")
    except EnvironmentProblem as error:
        problem = str(error)
    problem = next(filter(None, meeting.gather(problem)), "")
    if folder and not problem:
        if all(meeting.gather(_appears(folder))):
            return folder
        problem = f"not all nodes share {parent}: set {RENDEZVOUS} to a folder that they share"

    if folder:
        folder.remove()
    refusal = EnvironmentProblem(
        f"{problem}. Or give all ranks the same {SHARED_SECRET}, such as one from `openssl rand -hex 32`: without a "
        "secret, whoever reaches the store of torchrun could join the job"
    )
    refusal.is_everywhere = True
    raise refusal


def _appears(folder: PrivateFolder) -> bool:
    deadline = time.monotonic() + _SECONDS_TO_APPEAR
    while not folder.get("shared"):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True
