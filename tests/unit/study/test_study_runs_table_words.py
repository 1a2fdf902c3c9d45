"""The numbers in the cells of an imported table."""

import pytest

from hpctrain.study.runs.table_words import speed_of


@pytest.mark.parametrize("cell", ["1 900,123", "1'900.123", "1 900.123"])
@pytest.mark.parametrize("decimal", ["", ".", ","])
def test_a_number_has_one_kind_of_separator_for_thousands(cell, decimal):
    assert speed_of("samples_per_second", cell, "samples_per_second", decimal) == 1900.123
