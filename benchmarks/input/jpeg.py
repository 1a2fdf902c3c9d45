"""JPEGs with random crops, as the task `image_classification` reads them."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sized
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

import hpctrain
from benchmarks.input.case import BATCH_SIZE, NUM_EPOCHS, Case, Contender, of_data_loader
from hpctrain.base.importing import importing
from hpctrain.data.decoded_copy import DecodedCopy
from hpctrain.data.sources.catalog import PackedList
from hpctrain.layout.rank_group import ALONE
from hpctrain.pretrained.torch_image_classification import LabelledImages
from hpctrain.pretrained.torch_image_inputs import ImageInputs, _interpolated, _random_box, _whole_box, shrunk_size
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.torch_reader import SampleReader
from hpctrain.train.node_storage import NodeStorage

SIZE, CROP = (500, 375), (224, 224)
NUM_IMAGES = 256
IMAGE_BYTES = 3 * SIZE[0] * SIZE[1]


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


def paths_in(folder: Path) -> list[Path]:
    return sorted(folder.iterdir())


def image_inputs(shrink_to: int) -> ImageInputs:
    """What a job has before it opens its data."""
    with importing():
        from transformers import ConvNextImageProcessorPil

    hpctrain.init()
    return ImageInputs(ConvNextImageProcessorPil(size={"shortest_edge": CROP[0]}), "crop_flip", shrink_to)


def opened(paths: list[Path], inputs: ImageInputs, decoded_copy: str) -> SampleReader:
    images = LabelledImages(paths[0].parent, PackedList([(path.name, "a") for path in paths]), {"a": 0}, inputs)
    reader = SampleReader(images, None, seed=0, rank=0)
    reader.read_here(SampleRequest([np.arange(1)], 0))  # a job's example, at which it finds the generators in use
    DecodedCopy([images.keep(np.arange(len(images)), ALONE)], NodeStorage(hpctrain.init(), decoded_copy))
    return reader


def epoch(reader: SampleReader, number: int) -> Iterator[Sized]:
    order = np.random.default_rng(number).permutation(len(reader.dataset))
    for start in range(0, len(order), BATCH_SIZE):
        ((inputs, _),) = reader.read_here(SampleRequest([order[start : start + BATCH_SIZE]], number))
        yield inputs["pixel_values"]


def first_epoch(folder: Path, shrink_to: int, decoded_copy: str) -> Iterator[Sized]:
    paths, inputs = paths_in(folder), image_inputs(shrink_to)

    def open_and_read() -> Iterator[Sized]:
        yield from epoch(opened(paths, inputs, decoded_copy), 0)

    return open_and_read()


def later_epochs(folder: Path, shrink_to: int) -> Iterator[Sized]:
    reader = opened(paths_in(folder), image_inputs(shrink_to), "memory")
    for _ in epoch(reader, 0):
        pass
    return chain.from_iterable(epoch(reader, 1 + number) for number in range(NUM_EPOCHS))


def first_epoch_of_data_loader(folder: Path, shrink_to: int) -> Iterator[Sized]:
    return of_data_loader(Photos(paths_in(folder), shrink_to), num_epochs=1)


def later_epochs_of_data_loader(folder: Path, shrink_to: int, *, is_cached: bool) -> Iterator[Sized]:
    photos = Photos(paths_in(folder), shrink_to, is_cached=is_cached)
    for _ in of_data_loader(photos, num_epochs=1):
        pass
    return of_data_loader(photos)


def write(folder: Path, num_images: int) -> None:
    """Smooth shapes with grain, which compress about as photographs do."""
    random, contents = np.random.default_rng(0), []
    for _ in range(16):
        smooth = Image.fromarray(random.integers(0, 256, (24, 24, 3), np.uint8)).resize(SIZE)
        pixels = np.asarray(smooth) + random.normal(0, 14, (*SIZE[::-1], 1))
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(file := io.BytesIO(), "JPEG", quality=90)
        contents.append(file.getvalue())
    for number in range(num_images):
        (folder / f"{number}.jpg").write_bytes(contents[number % 16])


def first_case(shrink_to: int) -> Case:
    contenders: dict[str, Contender] = {"hpctrain": partial(first_epoch, shrink_to=shrink_to, decoded_copy="memory")}
    if not shrink_to:
        contenders["hpctrain, no copy"] = partial(first_epoch, shrink_to=shrink_to, decoded_copy="none")
    contenders["DataLoader"] = partial(first_epoch_of_data_loader, shrink_to=shrink_to)
    return Case(write, NUM_IMAGES, IMAGE_BYTES, contenders, num_epochs=1)


def later_case(shrink_to: int) -> Case:
    contenders: dict[str, Contender] = {
        "hpctrain": partial(later_epochs, shrink_to=shrink_to),
        "DataLoader, cached": partial(later_epochs_of_data_loader, shrink_to=shrink_to, is_cached=True),
        "DataLoader": partial(later_epochs_of_data_loader, shrink_to=shrink_to, is_cached=False),
    }
    return Case(write, NUM_IMAGES, IMAGE_BYTES, contenders)


CASES = {
    "jpeg-first": first_case(shrink_to=0),
    "jpeg-later": later_case(shrink_to=0),
    "jpeg-shrunk-first": first_case(shrink_to=256),
    "jpeg-shrunk-later": later_case(shrink_to=256),
}
