"""Signatures of files and folders."""

import json
import socket
from pathlib import Path

import pytest

import hpctrain
from hpctrain.signature import main


@pytest.fixture(autouse=True)
def signed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for owner, name in ((socket.socket, "connect"), (socket, "getaddrinfo")):
        monkeypatch.setattr(owner, name, lambda *_, **__: pytest.fail("signatures need no network"))
    Path("model").mkdir()
    for name in ("weights", "model/weights", "model/config.json"):
        Path(name).write_text(name)
    for line in ("keygen lab", "keygen other", "sign weights --key lab", "sign model --key lab"):
        assert main(line.split()) == 0


def forge():
    main(["sign", "model", "--key", "other"])
    bundle = json.loads(Path("model/model.sig").read_text())
    bundle["verificationMaterial"] = json.loads(Path("weights.sig").read_text())["verificationMaterial"]
    Path("model/model.sig").write_text(json.dumps(bundle))


@pytest.mark.parametrize(
    ("model", "change", "message"),
    [
        ("weights", lambda: Path("weights").write_text("other"), "Hash mismatch"),
        ("weights", lambda: Path("weights.sig").unlink(), "weights is not signed"),
        ("weights", lambda: Path("weights.sig").write_text("[]"), "does not match"),
        ("model", lambda: Path("model/config.json").write_text(""), "Hash mismatch for 'config.json'"),
        ("model", lambda: Path("model/config.json").unlink(), "Missing files.*config.json"),
        ("model", lambda: Path("model/more").touch(), "Extra files.*more"),
        ("model", lambda: Path("model/more").symlink_to(".."), "symlink"),
        ("model", lambda: main(["sign", "model", "--key", "other"]), "Key mismatch"),
        ("model", forge, "InvalidSignature"),
    ],
)
def test_changes_are_refused(model, change, message):
    hpctrain.verify_signature(model, "lab.pub")
    change()
    with pytest.raises(hpctrain.SignatureError, match=message):
        hpctrain.verify_signature(model, "lab.pub")


def test_a_model_can_be_signed_again_and_renamed():
    assert main(["sign", "model", "--key", "other"]) == 0
    Path("model").rename("moved")
    assert main(["verify", "moved", "--key", "other.pub"]) == 0


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("keygen lab", "already exists"),
        ("sign model", "needs --key"),
        ("sign model --key lab.pub", "must be a private key"),
        ("sign model --key other", "chmod 600 other"),
        ("sign . --key lab", "would be passed on"),
        ("sign none --key lab", "no file or folder none"),
        ("verify model --key lab", "must be a public key"),
        ("verify model --key none", "cannot be read"),
    ],
)
def test_bad_input(line, message, capsys):
    Path("other").chmod(0o640)
    assert main(line.split()) == 2
    assert message in capsys.readouterr().err
