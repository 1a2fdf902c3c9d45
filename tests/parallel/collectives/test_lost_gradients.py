"""A collective that returns a new tensor says that it has no gradient."""

import pytest
import torch

pytestmark = [pytest.mark.most_ranks(2), pytest.mark.filterwarnings("error::UserWarning")]


@pytest.mark.parametrize("suffix", ["", "_async"])
@pytest.mark.parametrize("name", ["all_gather", "reduce_scatter", "all_to_all"])
def test_it_warns_only_if_a_gradient_is_lost(group, name, suffix):
    def call(x):
        result = getattr(group, name + suffix)([x] * group.size if name == "all_to_all" else x)
        if suffix:
            result.wait()

    x = torch.ones(4, requires_grad=True)
    with pytest.warns(UserWarning, match=f"{name}{suffix}.* no gradient flows back") as caught:
        call(x)
    assert [warning.filename for warning in caught] == [__file__]
    call(x.detach())
    with torch.no_grad():
        call(x)


def test_the_remedy_gives_the_gradient_of_one_process(group):
    def contrast(z):
        return torch.nn.functional.cross_entropy(z @ z.T, torch.arange(len(z)))

    torch.manual_seed(0)
    weight, samples = torch.randn(3, 3, requires_grad=True), torch.randn(4 * group.size, 3)
    (expected,) = torch.autograd.grad(contrast(samples @ weight), weight)
    start = 4 * group.rank
    x = samples[start : start + 4] @ weight
    whole = group.all_gather(x.detach())
    whole[start : start + len(x)] = x
    (contrast(whole) * group.size).backward()
    torch.testing.assert_close(group.all_reduce(weight.grad, "mean"), expected)
