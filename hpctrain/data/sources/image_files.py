"""Lists and decodes image files, for jobs, tuning and trained models alike."""

from __future__ import annotations

import io
import re
from collections import Counter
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


def list_images(
    root: Place,
    *,
    has_classes: bool,
    legacy: LegacyReader = "",
    legacy_reading: bool = False,
    walk: Callable[[Place, tuple[str, ...]], FolderListing] = list_folder,
) -> tuple[list[Place], tuple[str, ...]]:
    """The images below a folder in the order of their names, and notes. Raises DataError if there are none.

    With `has_classes`, only those in subfolders, whose names are the classes. `walk`: see `Data.legacy_records`.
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
    if _has_16_bits(images[0]):
        if legacy in ("", "listing"):
            _refuse_black(root, images)
        notes.append(
            f"{root}: of 16 bits per colour, the highest 8 are read. If the images use only a part of the range up to "
            f"{_WHITE_16_BITS:,}, rescale them"
        )
    endings_read = Counter(file.suffix.lower() for file in images)
    if not legacy and len(endings_read) > 1 and endings_read.keys() - _LEGACY_ENDINGS:  # such as masks, or icons
        counts = ", ".join(f"{count:,} {ending}" for ending, count in endings_read.most_common())
        notes.append(f"{root}: all of these files are read as samples: {counts}")
    if _has_frames(images[0]):
        notes.append(f"{images[0]} has several frames or pages: of each such file, only the first is read")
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


def _has_16_bits(file: Place) -> bool:
    """False for a damaged file, which the step that reads it reports."""
    with suppress(DataError), _opened(file) as image:
        # Pillow has no mode for colours of 16 bits, so only the arguments of its decoder show them.
        return image.mode.startswith("I") or any(re.search(r";16[BLN]", str(tile[3])) for tile in image.tile)
    return False


def _has_frames(file: Place) -> bool:
    """Cameras add a preview to a photograph, which Pillow calls MPO."""
    with suppress(DataError), _opened(file) as image:
        return image.format != "MPO" and bool(getattr(image, "is_animated", False))
    return False


def _refuse_black(root: Place, images: Sequence[Place]) -> None:
    """Pillow hides the low bits of colours. So a few images stand for all, since one may really be black."""
    if not any(read_image(file).getbbox() for file in images[:: 1 + len(images) // _NUM_SAMPLED_IMAGES]):
        raise DataError(
            f"the images in {root} have 16 bits per colour, but only values below 256, so they would be black: save "
            "them with 8 bits"
        )


def read_image(file: Any, shrink_to: int = 0, *, legacy: LegacyReader = "", keeps_grey: bool = False) -> Any:
    """A file or an image of Pillow as an upright, opaque RGB image with 8 bits. Raises DataError.

    With `shrink_to`, a JPEG is decoded at the smallest scale whose sides still have so many pixels.
    With `keeps_grey`, a greyscale image has the mode "L".
    """
    with _opened(file) as image:
        if shrink_to:
            image.draft(None, (shrink_to, shrink_to))
        image.load()
        import_for("images", "PIL.ImageOps", "Pillow").exif_transpose(image, in_place=True)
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
    if not legacy and (values.min() < 0 or values.max() > _WHITE_16_BITS):
        raise DataError(f"{file} has pixels outside of 0 to {_WHITE_16_BITS:,}: save it with 8 or 16 bits and no sign")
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
