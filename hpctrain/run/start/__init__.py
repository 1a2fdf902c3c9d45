"""Which run a command means, and where that run goes on. Nothing here writes.

    request -> directory and evidence -> decision -> settings (`load.py`)

`run/starter.py` carries the decision out. docs/architecture.md has the invariants.
"""
