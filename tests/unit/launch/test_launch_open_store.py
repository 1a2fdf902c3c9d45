"""Ranks under torchrun leave nothing in its store with which a stranger could join them."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.launch import open_store
from hpctrain.launch.environment import Launcher, shared_secret
from hpctrain.launch.open_store import SignedEntries, agreed_folder
from hpctrain.launch.rendezvous import Rendezvous


class Store(dict):
    def put(self, name, text):
        self[name] = text

    def get(self, name):
        return super().get(name, "")


def on_two_ranks(work, per_node=1):
    def of_rank(rank):
        threading.current_thread().name = f"node{rank}"
        return work(Launcher("torchrun", rank, 2, rank % per_node, per_node))

    with ThreadPoolExecutor(2) as ranks:
        return [ranks.submit(of_rank, rank) for rank in range(2)]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_RENDEZVOUS", raising=False)


@pytest.mark.parametrize("per_node", [1, 2])
def test_what_the_ranks_exchange_is_not_in_the_store(per_node, tmp_path):
    store = Store()

    def exchange(launcher):
        folder = agreed_folder(store, launcher, 30)
        return folder, Rendezvous(folder, launcher, 30).gather(f"secret {launcher.rank}")

    (folder, first), (_, second) = (rank.result() for rank in on_two_ranks(exchange, per_node))
    assert first == second == ["secret 0", "secret 1"]
    assert not any("secret" in text for text in store.values())
    assert any(tmp_path.iterdir()) == (per_node == 1)  # one node needs no writable working directory
    folder.remove()


def test_nodes_that_share_no_folder_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(open_store, "default_parent", lambda: tmp_path / threading.current_thread().name)
    monkeypatch.setattr(open_store, "_SECONDS_TO_APPEAR", 0.2)
    store = Store()
    for rank in on_two_ranks(lambda launcher: agreed_folder(store, launcher, 30)):
        with pytest.raises(EnvironmentProblem, match=r"not all nodes share .*HPCTRAIN_RENDEZVOUS.*HPCTRAIN_SECRET"):
            rank.result()
    assert not any(tmp_path.glob("*/*"))


def test_only_entries_of_those_with_the_secret_count():
    store = Store()
    ours, theirs = SignedEntries(store, b"a" * 32), SignedEntries(store, b"b" * 32)
    ours.put("address", "node1 1234")
    assert (ours.get("address"), theirs.get("address")) == ("node1 1234", "")
    store.update(moved=store["address"], changed=store["address"].replace("node1", "node2"), plain="nöde2 1234")
    assert [ours.get(name) for name in ("moved", "changed", "plain", "missing")] == [""] * 4


def test_a_short_secret_is_refused():
    assert (shared_secret({}), shared_secret({"HPCTRAIN_SECRET": "a" * 32})) == (b"", b"a" * 32)
    with pytest.raises(SettingsError, match="at least 32 characters"):
        shared_secret({"HPCTRAIN_SECRET": "hunter2"})
