"""A tree like /sys/class/powercap, for machines without one."""

from __future__ import annotations

from pathlib import Path

_ZONES = {":0": "package-0", ":0:0": "core", ":0:1": "dram", ":1": "package-1", ":2": "psys", "-mmio:0": "package-0"}
_LIMIT = 262_144


def write_rapl(folder: Path, joules: int) -> None:
    """Every zone has used so much; three of them do not overlap."""
    for number, name in _ZONES.items():
        zone = folder / f"intel-rapl{number}"
        zone.mkdir(parents=True, exist_ok=True)
        files = {"name": name, "max_energy_range_uj": _LIMIT * 10**6, "energy_uj": joules % _LIMIT * 10**6}
        for file, content in files.items():
            (zone / "new").write_text(f"{content}\n")
            (zone / "new").replace(zone / file)
