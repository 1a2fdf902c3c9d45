"""A choice of cases has every pair of values."""

from itertools import combinations, product

import pytest
from support.pairs import covering


@pytest.mark.parametrize("sizes", [(2, 4, 4), (3, 3, 3, 3), (20, 1, 2, 2, 5)])
def test_every_pair_is_in_one_of_few_cases(sizes):
    cases = [*product(*map(range, sizes))]
    chosen = covering(cases)
    for first, second in combinations(range(len(sizes)), 2):
        assert len({(case[first], case[second]) for case in chosen}) == sizes[first] * sizes[second]
    assert len(chosen) <= 2 / 3 * len(cases)
    assert covering(reversed(cases)) == chosen
