import pytest
from support.histories.commands import Commands, forget_process, write_files


@pytest.fixture
def commands(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_files()
    yield Commands(monkeypatch)
    forget_process()
