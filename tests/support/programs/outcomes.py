"""What became of another project's tests, which all ranks of a launch run together: a line of JSON for each."""

from __future__ import annotations

import json

from hpctrain import Group

PASSED, LEFT_OUT = "passed", "left out: "


def report(world: Group, test: str, outcome: str) -> None:
    """Rank 0 prints how a test ended: as on the first rank on which it failed, if there is one. All ranks."""
    outcomes = world.comm.gather_objects(outcome)
    worst = next((its for its in outcomes if not its.startswith((PASSED, LEFT_OUT))), outcomes[0])
    if world.rank == 0:
        print(json.dumps({"test": test, "outcome": worst}), flush=True)


def reported(output: str) -> dict[str, str]:
    """How each test ended, by its name, from the output of the launch."""
    lines = (json.loads(line) for line in output.splitlines() if line.startswith('{"test"'))
    return {line["test"]: line["outcome"] for line in lines}
