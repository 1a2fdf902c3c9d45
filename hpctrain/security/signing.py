"""Model signatures in the OpenSSF format (OMS), by the library model-signing, with an elliptic-curve key and offline.

The signature of FILE is FILE.sig, and that of a folder is model.sig in it.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

from hpctrain.base.printable import shell_line
from hpctrain.errors import EnvironmentProblem, InputError, SignatureError

_IN_FOLDER = "model.sig"
_NOT_PASSED_ON = "privacy.key"  # a signed run must verify without this secret
_KEYS = "of the curve P-256, P-384 or P-521 in PEM format, as `hpctrain signature keygen` writes it"


def signature_of(model: Path) -> Path:
    """The path of the signature of a file or folder."""
    return model / _IN_FOLDER if model.is_dir() else model.with_name(f"{model.name}.sig")


def write_key_pair(private: Path) -> Path:
    """Write a new private key, and the public one, whose path is returned. Raises InputError."""
    _check_installed()
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

    public, key = Path(f"{private}.pub"), ec.generate_private_key(ec.SECP256R1())
    if existing := next(filter(os.path.lexists, (private, public)), None):
        raise InputError(f"{existing} already exists: use another name")
    try:
        with open(os.open(private, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    except OSError as error:
        raise InputError(f"{error.filename or private} cannot be written: {error.strerror}") from None
    return public


def signer(private_key: Path) -> Callable[[Path], Path]:
    """A function that signs a file or folder, and returns the path of the signature. Both raise InputError."""
    _check_installed()
    from model_signing import hashing, signing

    try:
        mode = private_key.stat().st_mode
        config = signing.Config().use_elliptic_key_signer(private_key=private_key)  # type: ignore[no-untyped-call]
    except OSError as error:
        raise SignatureError(f"the private key {private_key} cannot be read: {error.strerror}") from None
    except Exception:  # their texts may quote the file
        raise SignatureError(f"{private_key} must be a private key without a password, {_KEYS}") from None
    if mode & 0o077:
        command = shell_line(["chmod", "600", str(private_key)])
        raise SignatureError(f"others have access to the private key {private_key} ({stat.filemode(mode)}): {command}")

    def sign(model: Path) -> Path:
        _check_exists(model)
        if private_key.resolve().is_relative_to(model.resolve()):
            raise SignatureError(f"the private key {private_key} would be passed on with {model}: move it elsewhere")
        config.set_hashing_config(hashing.Config().set_ignored_paths(paths=[_IN_FOLDER, _NOT_PASSED_ON]))  # type: ignore[no-untyped-call]
        try:
            config.sign(model.resolve(), signature_of(model))
        except (OSError, ValueError) as error:
            raise SignatureError(f"{model} cannot be signed: {_reason(error)}") from None
        return signature_of(model)

    return sign


def verify_signature(model: str | Path, public_key: str | Path) -> None:
    """Check that a file or folder was signed by the owner of a public key, and has not changed since.

    Any process may call it alone. The guide is docs/security.md.

    Args:
        model: the signed file or folder, such as exported weights or a run directory.
        public_key: the file of the public key, as `hpctrain signature keygen` writes it.

    Raises:
        SignatureError: if the signature is missing or belongs to another key, or if a file was changed, added or
            removed.

    Example:
        # After: hpctrain checkpoint export RUN model.safetensors --sign lab.key
        hpctrain.verify_signature("model.safetensors", "lab.key.pub")
    """
    _check_installed()
    from model_signing import verifying

    model, public_key = Path(model).expanduser(), Path(public_key).expanduser()
    try:
        config = verifying.Config().use_elliptic_key_verifier(public_key=public_key)  # type: ignore[no-untyped-call]
    except OSError as error:
        raise SignatureError(f"the public key {public_key} cannot be read: {error.strerror}") from None
    except Exception:
        raise SignatureError(f"{public_key} must be a public key {_KEYS}") from None
    _check_exists(model)
    if not os.path.isfile(signature := signature_of(model)):
        raise SignatureError(f"{model} is not signed: {signature} is missing")
    try:
        config.verify(model.resolve(), signature)
    except Exception as error:  # those of JSON, pydantic, protobuf and cryptography
        raise SignatureError(
            f"{model} does not match its signature {signature} and the key {public_key}: {_reason(error)}"
        ) from None


def _check_installed() -> None:
    if missing := [name for name in ("model_signing", "OpenSSL", "certifi") if find_spec(name) is None]:
        raise EnvironmentProblem(f'signatures need the module {missing[0]}: pip install "hpctrain[signing]"')


def _check_exists(model: Path) -> None:
    if not os.path.exists(model):
        raise SignatureError(f"there is no file or folder {model} (in {Path.cwd()})")


def _reason(error: Exception) -> str:
    """Without the library's digests, and its advice on its own options."""
    text = re.split(r" This behavior|: Expected ", str(error))[0]
    text = re.sub(r"""^Signature mismatch: \[.|\\|["']\]$""", "", text)
    return " ".join(text.split())[:400] or type(error).__name__
