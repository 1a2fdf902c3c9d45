"""Folders of images."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.errors import DataError

image = pytest.importorskip("PIL.Image")
Open = Callable[..., Any]
PIXELS = np.random.default_rng(0).integers(0, 256, (6, 4, 5, 3)).astype(np.uint8)


def save(root: Path, pixels: np.ndarray, names: list[str]) -> None:
    for name, values in zip(names, pixels, strict=True):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        image.fromarray(values).save(root / name)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    save(tmp_path, PIXELS, ["cat/1.png", "cat/2.PNG", "dog/old/a.png", "dog/z.png", "eel/1.png", "eel/2.png"])
    (tmp_path / "cat" / "._1.png").write_bytes(b"")
    (tmp_path / "README.txt").touch()
    return tmp_path


@pytest.mark.parametrize("size", [1, 2, 8])
@pytest.mark.parametrize("partition", ["batch", "hash"])
def test_colours(open_ranks: Open, everything: Open, folder: Path, size: int, partition: str) -> None:
    opened = open_ranks(
        size, source="images", path=str(folder), test_fraction=0.0, normalize="none", scale=255, partition=partition
    )
    _, inputs, targets = everything(opened)
    np.testing.assert_allclose(inputs, np.moveaxis(PIXELS, -1, 1) / 255)
    assert targets.tolist() == [0, 0, 1, 1, 2, 2]
    assert opened[0].train.class_names == ("cat", "dog", "eel")
    assert opened[0].train.reader.has_memory == (partition != "batch")


def test_grey_images_and_normalisation_per_channel(open_ranks: Open, everything: Open, tmp_path: Path) -> None:
    save(tmp_path, PIXELS[..., 0], [f"{name}/{name}.png" for name in "abcdef"])
    opened = open_ranks(3, source="images", path=str(tmp_path), test_fraction=0.0, normalize_per="feature")
    inputs = everything(opened)[1]
    assert inputs.shape == (6, 1, 4, 5)
    np.testing.assert_allclose(inputs[:, 0], (PIXELS[..., 0] - PIXELS[..., 0].mean()) / PIXELS[..., 0].std())


def test_jpeg_palettes_and_grey_among_colours(open_one: Open, everything: Open, tmp_path: Path) -> None:
    flat = np.full((3, 8, 8, 3), 200, np.uint8)
    save(tmp_path, flat[:1], ["a/1.jpg"])
    image.fromarray(flat[1]).quantize(4).save(tmp_path / "a" / "2.png")
    image.fromarray(flat[2]).convert("L").save(tmp_path / "a" / "3.png")
    opened = open_one(source="images", path=str(tmp_path), test_fraction=0.0, normalize="none")
    np.testing.assert_allclose(everything([opened])[1], 200, atol=2)


@pytest.mark.parametrize("partition", ["batch", "range"])
def test_two_sizes(open_ranks: Open, folder: Path, partition: str) -> None:
    save(folder, PIXELS[:1, :3], ["eel/2.png"])
    with pytest.raises(DataError, match=r"eel/2.png is 5 x 3 pixels, but the first .*cat/1.png, is 5 x 4 pixels"):
        open_ranks(3, source="images", path=str(folder), partition=partition)


def test_images_that_cannot_be_used(open_one: Open, folder: Path, tmp_path: Path) -> None:
    image.fromarray(PIXELS[0, ..., 0]).save(folder / "cat" / "0.png")
    with pytest.raises(
        DataError, match=r"cat/1.png is in colour \(RGB\), but the first image, .*cat/0.png, is greyscale"
    ):
        open_one(source="images", path=str(folder))
    content = (folder / "cat" / "1.png").read_bytes()
    (folder / "cat" / "0.png").write_bytes(content)
    (folder / "cat" / "1.png").write_bytes(content[: len(content) // 2])
    with pytest.raises(DataError, match=r"cat/1.png cannot be read: "):
        open_one(source="images", path=str(folder))
    (folder / "cat" / "1.png").write_text("text")
    with pytest.raises(DataError, match=r"cat/1.png cannot be read: cannot identify"):
        open_one(source="images", path=str(folder))


def test_a_folder_without_folders_of_images(open_one: Open, tmp_path: Path) -> None:
    image.fromarray(PIXELS[0]).save(tmp_path / "1.png")
    with pytest.raises(DataError, match=r"contains no folders with images: expected .*/<class>/\*.png or \*.jpg"):
        open_one(source="images", path=str(tmp_path))


def png(pixels: np.ndarray, size: tuple[int, int]) -> bytes:
    """A PNG file of colours of 16 bits, or one that claims another size."""
    depth = 8 * pixels.itemsize
    rows = b"".join(b"\0" + row.astype(pixels.dtype.newbyteorder(">")).tobytes() for row in pixels)
    chunks = {b"IHDR": struct.pack(">2I5B", *size, depth, 2, 0, 0, 0), b"IDAT": zlib.compress(rows), b"IEND": b""}
    parts = (
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
        for kind, data in chunks.items()
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(parts)


def test_colours_of_16_bits_and_images_of_400_megapixels(open_one: Open, everything: Open, folder: Path) -> None:
    (folder / "cat" / "1.png").write_bytes(png(PIXELS[0].astype(np.uint16) * 257, (5, 4)))
    opened = open_one(source="images", path=str(folder), test_fraction=0.0, normalize="none")
    np.testing.assert_array_equal(everything([opened])[1], np.moveaxis(PIXELS, -1, 1))
    (folder / "cat" / "1.png").write_bytes(png(PIXELS[0], (20_000, 20_000)))
    with pytest.raises(DataError, match=r"cat/1.png cannot be read: Image size \(400000000 pixels\)"):
        open_one(source="images", path=str(folder))


def test_images_stand_as_the_camera_was_held(open_one: Open, everything: Open, folder: Path) -> None:
    orientation = image.Exif()
    orientation[0x0112] = 6  # to be turned by a quarter, clockwise
    turned = np.ascontiguousarray(np.rot90(PIXELS[0]))
    image.fromarray(turned).save(folder / "cat" / "1.png", exif=orientation)
    opened = open_one(source="images", path=str(folder), test_fraction=0.0, normalize="none")
    np.testing.assert_array_equal(everything([opened])[1], np.moveaxis(PIXELS, -1, 1))


def test_what_is_not_read_is_told(open_one: Open, folder: Path, tmp_path: Path) -> None:
    (folder / "fox").mkdir()
    (folder / "fox" / "1.heic").touch()
    opened = open_one(source="images", path=str(folder))
    assert opened.report == (
        f"{folder}: no images, and so no class, in fox",
        f"{folder}: files that are not read: 1 .heic, 1 .txt",
    )
    save(tmp_path / "set", PIXELS[:2], ["train/cat/1.png", "test/cat/1.png"])
    with pytest.raises(
        DataError, match=r"contains the parts of a data set \(test, train\), .*: set data.path to .*set/train"
    ):
        open_one(source="images", path=str(tmp_path / "set"))
