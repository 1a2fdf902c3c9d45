import pytest

from hpctrain import key


@pytest.fixture
def key_file(tmp_path, monkeypatch):
    """The only key that a test finds."""
    for name in ("HPCTRAIN_KEY", "HPCTRAIN_KEY_FILE", "HPCTRAIN_KEY_COMMAND"):
        monkeypatch.delenv(name, raising=False)
    assert key.main(["new", str(tmp_path / "my.key")]) == 0
    return tmp_path / "my.key"
