"""Each cell of docs/reference/architectures.md gives the gradients of one process, or is refused as the page says."""

import pytest

from architectures.comparison import MESHES, outcome, recorded
from architectures.models import ARCHITECTURES

QUICK = {"Llama", "Mixtral", "BERT", "Swin"}


def marks_of(name):
    marks = [] if name in QUICK else [pytest.mark.slow]
    if ARCHITECTURES[name].library == "MONAI":
        marks.append(pytest.mark.torchscript)
    return marks


NAMES = [pytest.param(name, marks=marks_of(name)) for name in ARCHITECTURES]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("name", NAMES)
def test_an_architecture_has_its_recorded_outcome(group, name, mesh):
    pair = group.split(int(group.rank >= 2))
    if group.rank < 2:
        assert outcome(name, mesh, pair) == recorded()[name]["meshes"][mesh]
    pair.close()
