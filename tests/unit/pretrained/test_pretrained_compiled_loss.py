"""The loss that GPUs compile equals the one that is computed in pieces."""

import pytest
import torch

from hpctrain.pretrained.torch_token_loss import plain_token_losses, token_losses


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_the_losses_and_their_gradients_are_equal(dtype):
    torch.manual_seed(0)
    logits, factors = torch.randn(5, 13).to(dtype).requires_grad_(), torch.rand(5)
    targets = torch.tensor([1, 12, -1, -5, 0])  # a negative one is not learned

    def compute(losses_of):
        losses = losses_of(logits, targets)
        return losses, torch.autograd.grad((losses * factors).sum(), logits)

    torch.testing.assert_close(compute(plain_token_losses), compute(token_losses))
