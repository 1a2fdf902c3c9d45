"""For the tests that are marked `torchscript`: their libraries cannot be imported without it."""


def has_torchscript():
    import torch

    return hasattr(torch.jit, "script")
