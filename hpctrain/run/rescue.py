"""The last launch of a supervisor that ends after a failure: writes the newest snapshot of the run as a checkpoint.

Snapshots end with their supervisor. None of the user's code runs here, since that may be what fails.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.publish import save
from hpctrain.errors import HpctrainError
from hpctrain.launch.directory_lock import hold
from hpctrain.launch.supervision import OpenedRun, supervision
from hpctrain.launch.user_key import key_source
from hpctrain.launch.world import World, join
from hpctrain.run.start.evidence import read_evidence
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access
from hpctrain.security.keys import read_wrapped


def rescue(world: World, run: OpenedRun, folder: Path) -> None:
    """`folder`: of its snapshots on this node. All ranks; raises HpctrainError on all."""
    group, path = world.group, Path(run.dir)
    with ExitStack() as stack:
        stack.enter_context(Access(run.private, run.group).umask(path))
        world.ranks.once(lambda: stack.enter_context(hold(path, "it keeps its own checkpoints")))
        source = key_source(run.key_file, run.key_command)
        run_dir = RunDir(path, world.ranks.once(lambda: read_wrapped(RunDir(path).checkpoints, source)))
        on_disk = world.ranks.once(lambda: read_evidence(path).newest_step)
        memory = NodeSnapshots(folder, group.comm, group.topology.ranks_on(group.node), run_dir.key)
        snapshot, _ = memory.newest(on_disk, lambda cause: None)
        if snapshot is None:
            return
        parts = world.ranks.each(lambda: snapshot.own_parts(group.rank))
        location = save(group.comm, run_dir.storage, snapshot.step, snapshot.state, parts)
        if group.rank == 0:
            say(f"hpctrain: supervisor: the snapshot of step {snapshot.step} is saved as {location}", file=sys.stderr)
            if identity := RunIdentity.read(run_dir):
                identity.changed(saved_step=snapshot.step).write(run_dir)


def main() -> int:
    """Returns the exit code."""
    files, world = supervision(), join()
    assert files, "only a supervisor starts it"
    run = OpenedRun(**files.read_orders().runs[-1])
    folder = files.snapshots(Path(run.dir))
    assert folder, "the run has made snapshots"
    try:
        rescue(world, run, folder)
    except HpctrainError as error:
        if world.group.rank == 0:
            say(f"hpctrain: supervisor: the newest snapshot is not saved: {error}", file=sys.stderr)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
