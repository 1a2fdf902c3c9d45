"""How patches of torch are undone. tests/system/test_lost_names.py checks the real ones, in processes of their own."""

from functools import partial

import pytest
import torch

from hpctrain.torch_support import patches

PATCH = patches.TorchPatch(("torch:numel",), "", "", patches.Undone.WITH_PARTS)
ORIGINAL = torch.numel


@pytest.fixture(autouse=True)
def patched(monkeypatch):
    monkeypatch.setattr(patches, "_applied", {})
    monkeypatch.setattr(patches, "_kinds_of_parts", set())
    monkeypatch.setattr(torch, "numel", ORIGINAL)
    patches.replace(PATCH, partial)


def test_a_patch_is_applied_once_and_stays_while_a_part_lives():
    class Part(torch.Tensor):
        pass

    ours, part = torch.numel, Part()
    patches.keep_for(Part)
    patches.replace(PATCH, partial)
    patches.undo()
    assert torch.numel is ours is not ORIGINAL
    del part
    patches.undo()
    assert torch.numel is ORIGINAL


def test_a_later_patch_of_another_library_stays():
    torch.numel = theirs = partial(torch.numel)
    patches.undo()
    assert torch.numel is theirs
    assert patches.applied() == []
