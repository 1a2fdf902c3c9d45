"""JPEGs with random crops, as the task `image_classification` reads them."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sized
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

import hpctrain
from benchmarks.input.case import BATCH_SIZE, NUM_EPOCHS, Contender, Files, of_data_loader
from hpctrain.data.decoded_copy import DecodedCopy
from hpctrain.data.sources.catalog import PackedList
from hpctrain.layout.rank_group import ALONE
from hpctrain.pretrained.torch_image_classification import LabelledImages
from hpctrain.pretrained.torch_image_inputs import ImageInputs, _interpolated, _random_box, _whole_box, shrunk_size
from hpctrain.run.loading.torch_reader import SampleReader, SampleRequest
from hpctrain.train.node_storage import NodeStorage

SIZE, CROP = (500, 375), (224, 224)
NUM_IMAGES = 256


class Photos:
    """A data set for DataLoader. Unlike ours, it does not mirror, and ignores EXIF."""

    def __init__(self, paths: list[Path], shrink_to: int, *, is_cached: bool = False) -> None:
        self._paths, self._shrink_to = paths, shrink_to
        self._cache = [self._shrunk(path) for path in paths] if is_cached else []

    def _shrunk(self, path: Path) -> np.ndarray:
        with Image.open(path) as image:
            size = shrunk_size(image.size, self._shrink_to)
            return np.array(image) if size == image.size else _interpolated(np.array(image), size)

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, row: int) -> tuple[torch.Tensor, int]:
        if self._cache:
            crop = self._cropped(self._cache[row])
        else:
            with Image.open(self._paths[row]) as image:
                crop = self._cropped(image)
        pixels = torch.from_numpy(crop).permute(2, 0, 1).contiguous()
        return pixels.float().div_(255).sub_(0.45).div_(0.22), 0

    def _cropped(self, image: Any) -> np.ndarray:
        if self._shrink_to:
            pixels = image if isinstance(image, np.ndarray) else np.array(image)
            left, top, right, bottom = _whole_box(pixels.shape[1], pixels.shape[0])
            return _interpolated(pixels[top:bottom, left:right], CROP)
        if isinstance(image, np.ndarray):
            image = Image.fromarray(image)
        return np.array(image.resize(CROP, Image.Resampling.BILINEAR, _random_box(*image.size)))


def opened(paths: list[Path], inputs: ImageInputs) -> SampleReader:
    images = LabelledImages(paths[0].parent, PackedList([(path.name, "a") for path in paths]), {"a": 0}, inputs)
    reader = SampleReader(images, None, seed=0, rank=0)
    reader.read_here(SampleRequest([np.arange(1)], 0))  # a job's example, at which it finds the generators in use
    return reader


def new_copy(reader: SampleReader, setting: str) -> None:
    array = reader.dataset.keep(np.arange(len(reader.dataset)), ALONE)
    DecodedCopy([array], NodeStorage(hpctrain.init(), setting))


def epoch(reader: SampleReader, number: int) -> Iterator[Sized]:
    order = np.random.default_rng(number).permutation(len(reader.dataset))
    for start in range(0, len(order), BATCH_SIZE):
        ((inputs, _),) = reader.read_here(SampleRequest([order[start : start + BATCH_SIZE]], number))
        yield inputs["pixel_values"]


def first_epochs(paths: list[Path], inputs: ImageInputs, setting: str) -> Iterator[Sized]:
    for number in range(NUM_EPOCHS):
        reader = opened(paths, inputs)
        new_copy(reader, setting)
        yield from epoch(reader, number)


def later_epochs(reader: SampleReader) -> Iterator[Sized]:
    for number in range(NUM_EPOCHS):
        yield from epoch(reader, 1 + number)


def write(folder: Path, num_images: int | None, *, shrink_to: int, is_first: bool) -> Files:
    """Smooth shapes with grain, which compress about as photographs do."""
    from transformers import ConvNextImageProcessorPil

    random, contents = np.random.default_rng(0), []
    for _ in range(16):
        smooth = Image.fromarray(random.integers(0, 256, (24, 24, 3), np.uint8)).resize(SIZE)
        pixels = np.asarray(smooth) + random.normal(0, 14, (*SIZE[::-1], 1))
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(file := io.BytesIO(), "JPEG", quality=90)
        contents.append(file.getvalue())
    paths = [folder / f"{number}.jpg" for number in range(num_images or NUM_IMAGES)]
    num_bytes = sum(path.write_bytes(contents[number % 16]) for number, path in enumerate(paths))

    inputs = ImageInputs(ConvNextImageProcessorPil(size={"shortest_edge": CROP[0]}), "crop_flip", shrink_to)
    contenders: dict[str, Contender] = {"hpctrain": partial(first_epochs, paths, inputs, "memory")}
    if not is_first:
        reader = opened(paths, inputs)
        new_copy(reader, "memory")
        for _ in epoch(reader, 0):
            pass
        contenders["hpctrain"] = partial(later_epochs, reader)
        contenders["DataLoader, cached"] = partial(of_data_loader, Photos(paths, shrink_to, is_cached=True))
    elif not shrink_to:
        contenders["hpctrain, no copy"] = partial(first_epochs, paths, inputs, "none")
    contenders["DataLoader"] = partial(of_data_loader, Photos(paths, shrink_to))
    return Files(len(paths), num_bytes, contenders)


CASES = {
    "jpeg-first": partial(write, shrink_to=0, is_first=True),
    "jpeg-later": partial(write, shrink_to=0, is_first=False),
    "jpeg-shrunk-first": partial(write, shrink_to=256, is_first=True),
    "jpeg-shrunk-later": partial(write, shrink_to=256, is_first=False),
}
