"""The header and the rows of an imported table."""

import pytest

from hpctrain.study.runs.table_rows import read_table


@pytest.mark.parametrize("above", ["", "# ", "# Lumi, ResNet-50, May 2026\n", "# Lumi\n"])
def test_a_comment_is_the_header_only_if_no_other_follows(tmp_path, above):
    (tmp_path / "a.csv").write_text(f"{above}ranks,ranks_per_node,step_seconds\n4,4,0.412\n8,4,0.431\n")
    table = read_table(tmp_path / "a.csv")
    assert table.header == ["ranks", "ranks_per_node", "step_seconds"]
    assert [*table.rows.values()] == [["4", "4", "0.412"], ["8", "4", "0.431"]]
