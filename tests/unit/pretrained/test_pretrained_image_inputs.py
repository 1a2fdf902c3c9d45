"""Images get the bits of their processor, also from a table and from the decoded copy."""

from __future__ import annotations

import random

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
from PIL import Image, ImageOps  # noqa: E402

from hpctrain.data.decoded_copy import DecodedCopy, PrivateStorage  # noqa: E402
from hpctrain.data.sources.catalog import PackedList  # noqa: E402
from hpctrain.layout.rank_group import ALONE  # noqa: E402
from hpctrain.pretrained.pixel_table import noise  # noqa: E402
from hpctrain.pretrained.torch_image_classification import LabelledImages, read_image  # noqa: E402
from hpctrain.pretrained.torch_image_inputs import ImageInputs, _random_box  # noqa: E402

SQUARE = {"height": 24, "width": 24}
PROCESSORS = {
    "ViT": {"size": SQUARE},
    "ConvNext": {"size": {"shortest_edge": 24}},
    "Bit": {"size": {"shortest_edge": 28}, "crop_size": SQUARE, "image_mean": [0.1, 0.5, 0.7]},
    "MobileViT": {"size": {"shortest_edge": 28}, "crop_size": SQUARE},  # it swaps the channels
    "EfficientNet": {"size": SQUARE},  # it normalises twice
}


def processor_of(name):
    kind = getattr(transformers, f"{name}ImageProcessorPil", None) or getattr(transformers, f"{name}ImageProcessor")
    return kind(**PROCESSORS[name])


@pytest.mark.parametrize("augment", ["crop_flip", "flip", "none"])
@pytest.mark.parametrize("name", PROCESSORS)
def test_the_pixels_are_those_of_the_processor(name, augment):
    processor = processor_of(name)
    inputs = ImageInputs(processor, augment)
    assert inputs._table or name in ("MobileViT", "EfficientNet")
    for seed, size in enumerate([(50, 37), (9, 70), (24, 24), (3, 3)]):
        image = noise(size)
        random.seed(seed)
        found, state = inputs(image)["pixel_values"], random.getstate()
        random.seed(seed)
        options = {}
        if "flip" in augment and random.random() < 0.5:
            image = ImageOps.mirror(image)
        if "crop" in augment:
            image = image.resize((24, 24), Image.Resampling.BILINEAR, _random_box(*size))
            options = {"do_resize": False, "do_center_crop": False}
        assert torch.equal(found, processor(image, return_tensors="pt", **options)["pixel_values"][0])
        assert state == random.getstate()


@pytest.mark.parametrize("shrink_to", [0, 30])
@pytest.mark.parametrize("augment", ["crop_flip", "flip", "none"])
@pytest.mark.parametrize("name", ["ViT", "MobileViT"])
def test_the_copy_changes_no_bit_and_saves_the_decoding(tmp_path, name, augment, shrink_to):
    sizes = [(130, 90), (90, 130), (20, 25), (130, 90), (900, 60), (130, 90)]
    for number, size in enumerate(sizes):
        noise(size).save(tmp_path / f"{number}.jpg")
    files = PackedList([(f"{number}.jpg", "a") for number in range(len(sizes))])
    inputs = ImageInputs(processor_of(name), augment, shrink_to)
    read = []
    images = LabelledImages(
        tmp_path, files, {"a": 0}, inputs, lambda path, side: read.append(path.stem) or read_image(path, side)
    )

    def epoch():
        read.clear()
        random.seed(1)
        return torch.stack([images[row][0]["pixel_values"] for row in range(len(sizes))])

    expected = epoch()
    (note,) = DecodedCopy([images.keep(np.arange(5), ALONE)], PrivateStorage(1000)).notes
    assert "no room" in note
    assert torch.equal(epoch(), expected)
    DecodedCopy([images.keep(np.arange(5), ALONE)], PrivateStorage(1e9))
    assert torch.equal(epoch(), expected)
    assert torch.equal(epoch(), expected)
    assert read == (["5"] if inputs.final_size else ["4", "5"])  # one is too large, and one is not among the rows


def test_a_large_jpeg_is_decoded_at_a_smaller_scale(tmp_path):
    noise((400, 260)).save(tmp_path / "a.jpg")
    image = read_image(tmp_path / "a.jpg", 32)
    assert image.size == (50, 33)
    assert ImageInputs(processor_of("ViT"), "crop", 32).prepare(image).shape == (32, 48, 3)
