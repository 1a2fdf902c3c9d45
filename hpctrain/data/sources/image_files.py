"""Lists and decodes image files, for jobs, tuning and trained models alike."""

from __future__ import annotations

import io
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Literal

import numpy as np

from hpctrain.base.small_reads import open_for_small_reads
from hpctrain.data.sources.files import HIDDEN, FolderListing, Place, list_folder, parts_below, reading
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.remote import RemotePath
from hpctrain.data.sources.source import import_for
from hpctrain.errors import DataError

LegacyReader = Literal["", "job", "tuning", "listing"]
"""With `Data.legacy_files`, the kind of run whose files and pixels must be kept, or "listing"; else empty."""
HIDDEN_AMONG_IMAGES = (".", "__MACOSX")  # cameras write names such as _DSC0001.JPG

_LEGACY_ENDINGS = {".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".webp"}
_NO_IMAGES = {".h5", ".hdf", ".ps", ".eps", ".mpg", ".mpeg"}  # Pillow knows these formats too
_GREY_MODES = ("1", "L", "LA")
_WHITE_16_BITS = 65_535
_NUM_SAMPLED_IMAGES = 16
_NUM_SAMPLED_TIFFS = 1024
_PLAIN_ENDINGS = (".jpg", ".jpeg", ".jfif", ".bmp")  # of formats with neither 16 bits nor pages
_FEWEST_LEVELS = 32  # of 256, that the brightest of some 16-bit images must span if only 8 bits are read
_16_BITS = re.compile(r";16([BLN])")  # in the arguments of a decoder, with the order of the bytes


def list_images(
    root: Place,
    *,
    has_classes: bool,
    legacy: LegacyReader = "",
    legacy_reading: bool = False,
    is_unchecked: bool = False,
    walk: Callable[[Place, tuple[str, ...]], FolderListing] = list_folder,
) -> tuple[list[Place], tuple[str, ...]]:
    """The images below a folder in the order of their names, and notes. Raises DataError if there are none.

    With `has_classes`, only those in subfolders, whose names are the classes. `walk`: see `Data.legacy_records`.
    `is_unchecked`: see `Data`.
    """
    pillow = _pillow()
    endings = {ending for ending, kind in pillow.registered_extensions().items() if kind in pillow.OPEN} - _NO_IMAGES
    if not root.is_dir():
        listing = FolderListing(root, [], [])
    elif legacy == "job":
        listing, endings = walk(root, HIDDEN), _LEGACY_ENDINGS
    elif legacy == "tuning":
        listing = _list_each_class(root, walk)
    else:
        listing = walk(root, HIDDEN_AMONG_IMAGES)
    if has_classes and not (legacy or legacy_reading):
        listing = _without_set_aside(listing)
    images = [file for file in listing.files if file.suffix.lower() in endings]
    if legacy == "listing":
        images = [file for file in images if _was_listed(root, file)]
    if has_classes:
        images = [file for file in images if len(parts_below(root, file)) > 1]
    if not images:
        what, example = ("folders with images", f"{root}/<class>/") if has_classes else ("images", "a folder with ")
        raise DataError(f"{root} contains no {what}: expected {example}*.png or *.jpg; {listing.describe()}")
    notes = [*_notes_on_classes(root, images)] if has_classes else []
    notes += listing.notes_on_rest(images)
    if not is_unchecked:
        _refuse_stacks(images)
    endings_read = Counter(file.suffix.lower() for file in images)
    if not legacy and len(endings_read) > 1 and endings_read.keys() - _LEGACY_ENDINGS:  # such as masks, or icons
        counts = ", ".join(f"{count:,} {ending}" for ending, count in endings_read.most_common())
        notes.append(f"{root}: all of these files are read as samples: {counts}")
    return images, (*notes,)


def _without_set_aside(listing: FolderListing) -> FolderListing:
    """Hide the folders inside a class whose names begin with _, such as cat/_rejected."""
    files, hidden = [], [*listing.hidden]
    for file in listing.files:
        if any(name.startswith("_") for name in parts_below(listing.root, file)[1:-1]):
            hidden.append(file)
        else:
            files.append(file)
    return FolderListing(listing.root, files, hidden)


def _was_listed(root: Place, file: Place) -> bool:
    """The reader "listing" leaves out masks in TIFF and folders such as `_old`, but not files such as _DSC0001.JPG."""
    folders = parts_below(root, file)[:-1]
    return file.suffix.lower() in _LEGACY_ENDINGS and not any(name.startswith("_") for name in folders)


def _list_each_class(root: Place, walk: Callable[[Place, tuple[str, ...]], FolderListing]) -> FolderListing:
    """Unlike one walk through the whole folder, this follows a link from one class to another."""
    with reading(str(root)):
        entries: Iterable[Place] = root.iterdir()
        files: list[Place] = []
        for entry in sorted(entries, key=lambda entry: entry.name):
            if not entry.name.startswith(HIDDEN_AMONG_IMAGES):
                files += walk(entry, HIDDEN_AMONG_IMAGES).files if entry.is_dir() else [entry]
    return FolderListing(root, files, [])


def _notes_on_classes(root: Place, images: Sequence[Place]) -> Iterator[str]:
    classes = {parts_below(root, file)[0] for file in images}
    folders = [] if isinstance(root, RemotePath) else [folder.name for folder in root.iterdir() if folder.is_dir()]
    if empty := sorted(name for name in folders if name not in classes and not name.startswith(HIDDEN)):
        yield f"{root}: no images, and so no class, in {shown(empty)}"
    if marked := sorted(name for name in classes if name.startswith("_")):
        yield f"{root}: the classes include {shown(marked)}; to leave a folder out, begin its name with a dot"


def with_16_bits(images: Sequence[Place]) -> list[Place]:
    """Those of a sample of the images that have 16 bits per colour."""
    found = []
    for file in _sample_of(images):
        with suppress(DataError), _opened(file) as image:  # whoever reads a damaged file reports it
            if _has_16_bits(image):
                found.append(file)
    return found


def refuse_dim(root: Place, images: Sequence[Place]) -> None:
    """Raise DataError if 16-bit images would lose their picture with 8 bits. One may be dark, so a few decide."""
    deep, spans = with_16_bits(images), []
    for file in deep[:: 1 + len(deep) // _NUM_SAMPLED_IMAGES]:
        with suppress(DataError):
            darkest, brightest = np.percentile(read_pixels(file), [0.1, 99.9])  # a hot pixel is no picture
            spans.append(brightest - darkest)
    if 10 * len(deep) > len(_sample_of(images)) and 0 < max(spans, default=0) < _FEWEST_LEVELS:
        raise DataError(
            f"the images in {root} have 16 bits per colour, but span only about {max(spans) * 257:,.0f} of the "
            f"{_WHITE_16_BITS + 1:,} levels. A pretrained model takes 8 bits, which would lose the picture: stretch "
            "all images by one factor to the whole range, and save them again"
        )


def _sample_of(images: Sequence[Place]) -> list[Place]:
    """Images whose headers are read before the training: a few of each format, and many of TIFF, which has stacks."""
    by_ending = defaultdict(list)
    for file in images:
        by_ending[file.suffix.lower()].append(file)
    sample = []
    for ending, files in by_ending.items():
        is_local_tiff = ending in (".tif", ".tiff") and not isinstance(files[0], RemotePath)
        if ending not in _PLAIN_ENDINGS:
            sample += files[:: 1 + len(files) // (_NUM_SAMPLED_TIFFS if is_local_tiff else _NUM_SAMPLED_IMAGES)]
    return sample


def _has_16_bits(image: Any) -> bool:
    """Pillow has no mode for colours of 16 bits, so only the arguments of its decoder show them."""
    tiles = image.tile if image.format in ("PNG", "TIFF") else ()
    return image.mode.startswith("I") or any(_16_BITS.search(str(tile[3])) for tile in tiles)


def _refuse_stacks(images: Sequence[Place]) -> None:
    """Among pictures from the web, a few animations are usual, and their first frames stand for them."""
    sample, stacks, animations = _sample_of(images), [], []
    for file in sample:
        with suppress(DataError), _opened(file) as image:
            if _is_stack(image):
                stacks.append(file)
            elif image.format in ("GIF", "PNG", "WEBP") and image.is_animated:
                animations.append(file)
    endings = {file.suffix.lower() for file in animations}
    are_alike = 2 * sum(file.suffix.lower() in endings for file in images) > len(images)
    if stacks or (are_alike and 2 * len(animations) > len(sample)):
        raise _stack_error((stacks or animations)[0])


def _is_stack(image: Any) -> bool:
    """A smaller second page is a preview, or a level of a pyramid."""
    if image.format != "TIFF" or not image.is_animated:
        return False
    size = image.size
    image.seek(1)
    has_same_size = bool(image.size == size)
    image.seek(0)
    return has_same_size


def _stack_error(file: object) -> DataError:
    return DataError(
        f"{file} has several pages or frames, of which only the first would be read. Save each as an image of its own, "
        'or save the stacks as one array for data.source = "npy"'
    )


def read_pixels(file: Any, *, keeps_grey: bool = False) -> np.ndarray:
    """As `read_image`, but an array with all bits. 16 bits become float32 from 0 to 255, the range of other images."""
    with _opened(file) as image:
        has_16_bits, is_grey = _has_16_bits(image), image.mode.startswith("I")
        if _is_stack(image):
            raise _stack_error(file)
        if not has_16_bits:
            return np.asarray(_upright_and_opaque(image, file, "", keeps_grey))
        has_low_bytes = not is_grey and not any("LA;16" in str(tile[3]) for tile in image.tile)  # Pillow cannot swap it
        values, transparent = _upright(image).astype(np.float32), image.info.get("transparency")
        mode = image.mode
    if is_grey:
        _check_range(values, file)
        values = values[..., None]
    elif has_low_bytes:
        values = 256 * values + _low_bytes(file)
    else:
        values *= 257
    if transparent is not None:
        values[(values == transparent).all(axis=-1)] = _WHITE_16_BITS
    values /= 257
    if mode == "CMYK":
        values = (255 - values[..., :3]) * (1 - values[..., 3:] / 255)
    elif mode == "RGBA" and values[..., 3].any():  # see `_opaque`
        values = values[..., :3] + (255 - values[..., :3]) * (1 - values[..., 3:] / 255)
    if is_grey:
        return values[..., 0] if keeps_grey else values.repeat(3, axis=-1)
    return values[..., :3]


def _low_bytes(file: Any) -> np.ndarray:
    """Pillow keeps only the high byte of a colour. Told that the bytes have the other order, it keeps the low one."""
    other_order = {"B": ";16L", "L": ";16B", "N": ";16B" if sys.byteorder == "little" else ";16L"}

    def swapped(arguments: Any) -> Any:
        if isinstance(arguments, str):
            return _16_BITS.sub(lambda match: other_order[match[1]], arguments)
        return (swapped(arguments[0]), *arguments[1:])

    with _opened(file) as image:
        # The tiles are plain tuples before Pillow 11.
        image.tile = [getattr(tile, "_make", tuple)((*tile[:3], swapped(tile[3]))) for tile in image.tile]
        return _upright(image)


def _upright(image: Any) -> np.ndarray:
    _turn_upright(image)
    return np.asarray(image)


def _turn_upright(image: Any) -> None:
    image.load()
    import_for("images", "PIL.ImageOps", "Pillow").exif_transpose(image, in_place=True)


def _check_range(values: np.ndarray, file: object) -> None:
    if values.min() < 0 or values.max() > _WHITE_16_BITS:
        raise DataError(f"{file} has pixels outside of 0 to {_WHITE_16_BITS:,}: save it with 8 or 16 bits and no sign")


def read_image(
    file: Any, shrink_to: int = 0, *, legacy: LegacyReader = "", keeps_grey: bool = False, is_unchecked: bool = False
) -> Any:
    """A file or an image of Pillow as an upright, opaque RGB image with 8 bits. Raises DataError.

    With `shrink_to`, a JPEG is decoded at the smallest scale whose sides still have so many pixels.
    With `keeps_grey`, a greyscale image has the mode "L". With `is_unchecked`, a stack gives its first page.
    """
    with _opened(file) as image:
        if not is_unchecked and _is_stack(image):
            raise _stack_error(file)
        if shrink_to:
            image.draft(None, (shrink_to, shrink_to))
        return _upright_and_opaque(image, file, legacy, keeps_grey)


def _upright_and_opaque(image: Any, file: object, legacy: LegacyReader, keeps_grey: bool) -> Any:
    _turn_upright(image)
    if image.mode == "F":
        raise DataError(f"{file} has real numbers as pixels, whose range is unknown: save it with 8 or 16 bits")
    if image.mode.startswith("I"):
        image = _with_8_bits(image, file, legacy)
    mode = "L" if keeps_grey and image.mode in _GREY_MODES else "RGB"
    if legacy != "job" and (image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info):
        image = _opaque(image.convert("RGBA"), legacy)
    return image if image.mode == mode else image.convert(mode)


def _with_8_bits(image: Any, file: object, legacy: LegacyReader) -> Any:
    """Pillow's own conversion would make all values above 255 white."""
    values = np.asarray(image)
    if not legacy:
        _check_range(values, file)
    if not legacy and values.min() < values.max() < 256:
        raise DataError(f"{file} has 16 bits, but only values below 256, so it would be black: save it with 8 bits")
    if not legacy and "transparency" in image.info:
        values = np.where(values == image.info["transparency"], _WHITE_16_BITS, values)
    return _pillow().fromarray((values.clip(0, _WHITE_16_BITS) >> 8).astype(np.uint8))


def _opaque(image: Any, legacy: LegacyReader) -> Any:
    """An RGBA image on white, as a viewer shows it; but on black if it has only white shapes, which would vanish."""
    pillow = _pillow()
    if not legacy and not image.getchannel("A").getbbox() and image.convert("RGB").getcolors(1) is None:
        return image  # some programs leave the fourth channel at 0, although there is a picture
    on_white = pillow.alpha_composite(pillow.new("RGBA", image.size, "white"), image)
    is_blank = all(least == 255 for least, _ in on_white.getextrema())
    if is_blank and not legacy and image.getchannel("A").getbbox():
        return pillow.alpha_composite(pillow.new("RGBA", image.size, "black"), image)
    return on_white


@contextmanager
def _opened(file: Any) -> Iterator[Any]:
    """Context with an image that may be changed. It raises DataError if Pillow cannot decode it."""
    pillow = _pillow()
    with reading(str(file), pillow.DecompressionBombError):
        if isinstance(file, pillow.Image):
            yield file.copy()
        elif isinstance(file, RemotePath):
            yield pillow.open(io.BytesIO(file.read().data))  # one request, in place of many small ones
        else:
            with open_for_small_reads(Path(file).expanduser()) as stored:
                yield pillow.open(stored)


def _pillow() -> Any:
    return import_for("images", "PIL.Image", "Pillow")
