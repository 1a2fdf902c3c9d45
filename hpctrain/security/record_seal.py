"""The seal of an encrypted run's job.json, which names code to import, and so must not change without the key.

The seal is the entry `origin.seal`: an HMAC of all settings under the run's key. It leaves out where the user's key
comes from, which `key rotate` rewrites: a wrong key unlocks nothing.

The id of a run's key says whether its record must have a seal. That id cannot be changed without the user's key, so a
record does not pass for one from before the seals if its seal is removed.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import finite
from hpctrain.errors import AuthenticationError
from hpctrain.security.cipher import SecretKey

_SEALING = "sealing-"
_OF_USERS_KEY = ("encryption", "key_file", "key_command")


def new_run_key() -> SecretKey:
    """A random key, whose run has a sealed record."""
    key = SecretKey.new()
    return replace(key, id=_SEALING + key.id)


def sealed(record: Mapping[str, Any], key: SecretKey | None) -> Mapping[str, Any]:
    """The content of job.json for a run with this key."""
    if key is None:
        return record
    return {**record, "origin": {**record["origin"], "seal": _seal(record, key)}}


def check_seal(text: str | bytes, key: SecretKey | None, path: Path, way_out: str) -> None:
    """Raise AuthenticationError if this content of job.json is not what a holder of the run's key has written."""
    if key is None or not key.id.startswith(_SEALING):
        return
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        record = json.loads(text)
        if hmac.compare_digest(record["origin"]["seal"], _seal(record, key)):
            return
    raise AuthenticationError(
        f"{path} is not authentic: it was changed without the key, and can name code. Restore it, or {way_out}"
    )


def _seal(record: Mapping[str, Any], key: SecretKey) -> str:
    covered = {
        **record,
        "origin": {name: value for name, value in record["origin"].items() if name != "seal"},
        "checkpoint": {name: value for name, value in record["checkpoint"].items() if name not in _OF_USERS_KEY},
    }
    # The round trip gives the keys of all tables the type that a reader sees, and so their order.
    as_read = json.loads(json.dumps(finite(covered)))
    return key.derive("job.json", json.dumps(as_read, sort_keys=True)).secret.hex()
