"""`benchmarks.published.links` divides the time that follows from named links by the measured time."""

from __future__ import annotations

from benchmarks.published.links import main

HEADER = "system,library,operation,nodes,ranks_per_node,link,ports,gpu_link,bytes,microseconds"


def test_each_row_is_graded_in_the_column_of_its_size(tmp_path, capsys):
    # A ring of 4 GPUs has 6 steps. On one node each takes the 5 us of NVLink.
    short_microseconds = 6 * 5
    # Between nodes each takes 1.5 us, and a quarter of the bytes on two ports of 25 GB/s, less their headers.
    long_microseconds = 6 * (1.5 + 2**30 / 4 / (2 * 25e3 * 4096 / 4126))
    rows = [
        HEADER,
        f"small,nccl,all_reduce,1,4,,,nvlink3,8,{short_microseconds / 2}",
        f"large,nccl,all_reduce,2,2,hdr200,2,,{2**30},{long_microseconds * 4}",
    ]
    (tmp_path / "collectives.csv").write_text("\n".join(rows))
    main([str(tmp_path)])
    assert capsys.readouterr().out.splitlines()[-3:] == [
        "| nccl | all_reduce | all | 2.00 |  | 0.25 |",
        "| nccl | all_reduce | large, several nodes |  |  | 0.25 |",
        "| nccl | all_reduce | small, one node | 2.00 |  |  |",
    ]
