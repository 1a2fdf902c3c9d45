"""`mpirun -n 2 python tests/parallel/architectures [NAME or MESH ...]` runs cells, and writes outcomes.json."""

import json
import sys
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import hpctrain
from architectures.comparison import MESHES, RECORD, outcome, recorded
from architectures.models import ARCHITECTURES


def selected(names):
    return [name for name in names if name in sys.argv[1:]] or names


if unknown := {*sys.argv[1:]} - {*ARCHITECTURES, *MESHES}:
    sys.exit(f"neither an architecture nor a mesh: {sorted(unknown)}")
world = hpctrain.init()
rows = recorded()
num_faults = 0
for name in selected(ARCHITECTURES):
    row = rows.setdefault(name, {"library": ARCHITECTURES[name].library, "meshes": {}})
    for mesh in selected(MESHES):
        try:
            row["meshes"][mesh] = outcome(name, mesh, world)
        except Exception:
            num_faults += 1
            print(f"FAULT {name} {mesh}, rank {world.rank}: {traceback.format_exc(-2)}", flush=True)
            continue
        if world.rank == 0:
            print(name, mesh, row["meshes"][mesh], flush=True)
            RECORD.write_text(json.dumps({key: rows[key] for key in ARCHITECTURES if key in rows}, indent=1) + "\n")
world.barrier()
sys.exit(num_faults > 0)
