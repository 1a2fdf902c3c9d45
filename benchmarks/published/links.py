"""The times of collectives that follow from hpctrain's named links, over the times that others published.

    python -m benchmarks.published.links FOLDER

FOLDER holds collectives.csv. A row is costed as in `hpctrain.plan`: NCCL as a ring, and MPI on hosts as hpctrain's own
hierarchical all-reduce. Hosts have no named link inside a node. That link comes from the tuning table of the machine
that is most like this one, so the all-reduces on hosts also grade that table.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.published.ratio_table import Row, markdown, median_and_range, read_rows
from hpctrain.costs.links import GPU_LINKS, Links, link_of
from hpctrain.costs.strategy_of import planned_strategy
from hpctrain.costs.traffic import Allocation, Load
from hpctrain.job.load import load_job
from hpctrain.train.forecast.node_model import NodeModel

SHORT, MEDIUM, LONG = "up to 64 KiB", "in between", "from 16 MiB"


def links_of(row: Row) -> Links:
    """Return the links of a row's cluster. A ring of GPUs uses only one level, so the other may be unknown."""
    between = link_of(f"{row['ports']}x{row['link']}") if row["link"] else None
    if row["library"] == "nccl":
        inside = link_of(row["gpu_link"], GPU_LINKS) if row["gpu_link"] else None
        return Links(inside, inside, between)
    if between is None:
        raise ValueError(f"a row of {row['system']} on hosts names no link")
    return NodeModel(int(row["ranks_per_node"]), between).links


def predicted_seconds(row: Row) -> float:
    """Return the time of a row's operation. Raises ValueError if it needs a link that the row does not name."""
    links, num_bytes = links_of(row), int(row["bytes"])
    loads = [(links.between, Load(1, num_bytes))]
    if row["operation"] == "all_reduce":
        num_nodes, per_node = int(row["nodes"]), int(row["ranks_per_node"])
        strategy, _ = planned_strategy(load_job(None, []), num_nodes > 1, on_gpus=row["library"] == "nccl")
        traffic = strategy.traffic(Allocation(num_nodes * per_node, per_node), num_bytes)
        between = traffic.between + Load(0, traffic.queued_bytes)
        loads = [(links.messages, traffic.messages), (links.shared, traffic.shared), (links.between, between)]
    seconds = 0.0
    for link, load in loads:
        if not load.steps:
            continue
        if link is None:
            raise ValueError(f"a row of {row['system']} lacks a link that its {row['operation']} uses")
        seconds += link.alpha * load.steps + link.beta * load.num_bytes
    return seconds


def size_class(num_bytes: int) -> str:
    """Return the column of the table for messages of this size."""
    if num_bytes <= 64 * 2**10:
        return SHORT
    return LONG if num_bytes >= 16 * 2**20 else MEDIUM


def table(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the lines of a table of predicted over measured time, by library and by cluster."""
    ratios: defaultdict[tuple[str, str, str], defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        ratio = predicted_seconds(row) / (float(row["microseconds"]) * 1e-6)
        nodes = "one node" if int(row["nodes"]) == 1 else "several nodes"
        for cluster in ("all", f"{row['system']}, {nodes}"):
            ratios[row["library"], row["operation"], cluster][size_class(int(row["bytes"]))].append(ratio)
    cells = []
    for group in sorted(ratios, key=lambda group: (group[:2], group[2] != "all", group[2])):
        is_only_cluster = sum(other[:2] == group[:2] for other in ratios) == 2
        if group[2] == "all" and is_only_cluster:
            continue
        cells.append([*group, *(median_and_range(ratios[group][size]) for size in (SHORT, MEDIUM, LONG))])
    return markdown(["library", "operation", "cluster", SHORT, MEDIUM, LONG], cells)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    rows = read_rows(parser.parse_args(arguments).folder / "collectives.csv")
    print("Predicted over measured time: median (range)\n")
    print("\n".join(table(rows)))


if __name__ == "__main__":
    main()
