"""`GeneratorBranches`: lets the replicas draw differently from a global generator for a while, and then alike again.

    replica 0   ── trunk ──┬── goes on ─────┬── trunk ──
    replica 1              └── a new seed ──┘

So rank 0 draws what it would draw without branches. If nothing is drawn from the trunk between two branches, the second
goes on where the first has ended: the numbers do not depend on how often a loop was ended, or resumed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any

from hpctrain.arrays.global_generators import global_generators, seed_generator
from hpctrain.collectives.group import Group
from hpctrain.run.draws.seeding import derived_seed, state_checksum
from hpctrain.run.loading.batch_source import Replica


@dataclass
class GeneratorBranch:
    """The numbers of one replica from one generator.

    Attributes:
        trunk: the state that all ranks had in common last.
        state: the replica's state at that time.
        is_used: whether it had drawn from the branch by then.
        resumed_key: if the branch was open and in use at the checkpoint, its `key` there.
    """

    replica: Replica
    trunk: Any
    state: Any
    is_used: bool = False
    resumed_key: int | None = None

    @property
    def key(self) -> int:
        """A number that all ranks know without a message."""
        return self.resumed_key or state_checksum(self.trunk)

    def has_drawn(self, present: Any) -> bool:
        """Whether the replica has drawn since the branch was opened."""
        return self.resumed_key is not None or state_checksum(present) != state_checksum(self.state)


class GeneratorBranches:
    """The branches of this rank.

    Attributes:
        opened, closed: by the names of their generators.
    """

    def __init__(self, world: Group) -> None:
        self._world = world
        self.opened: dict[str, GeneratorBranch] = {}
        self.closed: dict[str, GeneratorBranch] = {}

    def open(self, names: Collection[str], replica: Replica) -> None:
        """Let each replica draw its own numbers from these generators. Any rank."""
        for name, generator in global_generators().items():
            if name not in names or name in self.opened or replica.count == 1:
                continue
            trunk = generator.get()
            branch = self._closed_at(name, trunk)
            if branch and branch.replica == replica:
                generator.set(branch.state)
            else:
                seed_replica(name, trunk, replica)
                branch = GeneratorBranch(replica, trunk, generator.get())
            self.closed.pop(name, None)
            self.opened[name] = branch

    def _closed_at(self, name: str, trunk: Any) -> GeneratorBranch | None:
        branch = self.closed.get(name)
        return branch if branch and state_checksum(branch.trunk) == state_checksum(trunk) else None

    def close_together(self, names: Iterable[str]) -> None:
        """Give these open generators the states of rank 0. All ranks."""
        generators = global_generators()
        states = {name: generators[name].get() for name in names}
        trunks = {name: self.opened[name].trunk for name in states} if self._world.rank else states
        # An epoch may have a single step, so states are only sent if rank 0 has drawn.
        if not all(self._world.all_equal(hash(tuple(map(state_checksum, trunks.values()))))):
            trunks = self._world.comm.gather_objects({} if self._world.rank else states)[0]
        for name, state in states.items():
            branch = self.opened.pop(name)
            trunk = trunks.get(name, state)
            self.closed[name] = GeneratorBranch(branch.replica, trunk, state, branch.is_used or branch.has_drawn(state))
            generators[name].set(trunk)
        for branch in self.closed.values():
            branch.resumed_key = None

    def close_alone(self, names: Iterable[str], with_long_seeds: Collection[str]) -> None:
        """Let all ranks draw alike without a message, by a new seed if they have drawn.

        A loop that is left early cannot tell `break` from an exception on one rank, which must not wait for the others.
        """
        generators = global_generators()
        for name in names:
            branch = self.opened.pop(name)
            if branch.has_drawn(generators[name].get()):
                seed_generator(name, branch.key if name in with_long_seeds else branch.key % 2**32)
            else:
                generators[name].set(branch.trunk)
                self.closed[name] = branch

    def collect(self) -> tuple[dict[str, Any], dict[str, int | None]]:
        """The state to save for each generator, and the `resumed_key` of those that are states of branches. All ranks.

        For a branch that no rank has used it is the trunk, which a checkpoint holds only once.
        """
        states = {name: generator.get() for name, generator in global_generators().items()}
        of_branches = {}
        used: dict[str, int | None] = {}
        for name, present in states.items():
            branch = self.opened.get(name) or self._closed_at(name, present)
            if branch is None:
                continue
            states[name] = branch.trunk
            of_branches[name] = present if name in self.opened else branch.state
            if branch.has_drawn(of_branches[name]):
                used[name] = branch.key
            elif branch.is_used:
                used[name] = None
        of_all = self._world.comm.gather_objects((used, {*of_branches}))
        keys: dict[str, int | None] = {}
        for name, state in of_branches.items():
            of_users = [some[name] for some, _ in of_all if name in some]
            if of_users:
                states[name] = state
            if of_users and all(name in branched for _, branched in of_all):
                keys[name] = next(filter(None, of_users), None)
        return states, keys


def seed_replica(name: str, trunk: Any, replica: Replica) -> None:
    """Give a generator that has the state `trunk` a new seed, unless this is the first replica."""
    if replica.number:
        # Scripts pass `torch.initial_seed()` to NumPy, which takes 32 bits.
        seed_generator(name, derived_seed(state_checksum(trunk), replica.number) % 2**32)
