"""The task `image_classification`: a folder for each class, with images of any size and mode."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, partial
from math import ceil, exp, floor, log, sqrt
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np
import torch

from hpctrain.base.printable import shell_line
from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.data.sources.catalog import PackedList
from hpctrain.data.sources.encrypted import share_data_keys
from hpctrain.data.sources.files import Place, num_bytes, parts_below, place_of
from hpctrain.errors import DataError, ModelError
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord, files_below
from hpctrain.pretrained.torch_classifier import Classifier

_TRAIN, _TESTS = "train", ("validation", "val", "valid", "test")
_AREAS, _ASPECT = (0.25, 1.0), 4 / 3  # of a random crop


class ImageInputs:
    """Converts an image to the model's arguments."""

    def __init__(self, processor: Any, augment: str) -> None:
        """`augment`: the setting."""
        from PIL import Image

        self._processor, self._augment = processor, augment
        if "pixel_values" not in processor.model_input_names:
            raise ModelError(f"a {type(processor).__name__} returns no pixel_values: write a hpctrain.Task for it")
        square, wide = (self._pixels(Image.new("RGB", (width, 64))).shape for width in (64, 96))
        self._size, self._keeps_aspect = (square[-1], square[-2]), square != wide
        self._makes_patches = len(square) != 3

    def __call__(self, image: Any) -> dict[str, torch.Tensor]:
        from PIL import Image, ImageOps

        options = {}
        if "flip" in self._augment and random.random() < 0.5:
            image = ImageOps.mirror(image)
        if self._makes_patches:  # as for SigLIP 2, which also needs their mask and the shape of the image
            if "crop" in self._augment:
                left, top, right, bottom = _random_box(*image.size)
                image = image.crop((floor(left), floor(top), ceil(right), ceil(bottom)))
            return {name: values[0] for name, values in self._processor(image, return_tensors="pt").items()}
        if "crop" in self._augment:
            image = image.resize(self._size, Image.Resampling.BILINEAR, _random_box(*image.size))
            options = {"do_resize": False, "do_center_crop": False}
        elif self._keeps_aspect:
            image = ImageOps.fit(image, self._size)
        return {"pixel_values": self._pixels(image, **options)}

    def _pixels(self, image: Any, **options: bool) -> torch.Tensor:
        pixels: torch.Tensor = self._processor(image, return_tensors="pt", **options)["pixel_values"][0]
        return pixels


class LabelledImages:
    """Pairs of the model's input and a class."""

    def __init__(
        self, root: Place, files: PackedList, numbers: Mapping[str, int], processor: Any, augment: str
    ) -> None:
        """`files`: names below `root`, each with its label. `augment`: the setting."""
        self._root, self._files, self._numbers = root, files, numbers
        self._inputs = ImageInputs(processor, augment)

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> tuple[dict[str, torch.Tensor], int]:
        name, label = self._files[index]
        return self._inputs(read_image(self._root / name)), self._numbers[label]

    def classes_at(self, rows: np.ndarray) -> np.ndarray:
        """The class numbers of these samples."""
        return np.array([self._numbers[self._files[row][1]] for row in rows.tolist()], np.int64)


class ImageClassification(Classifier):
    """The model's own image processor resizes test images, and normalises all."""

    auto_class, reads_images = "AutoModelForImageClassification", True

    def describe_sample(self, sample: Any) -> SampleView:
        """The image in its colours before the normalisation, and the class."""
        inputs, number = sample
        processor = self.preprocessor
        image = inputs["pixel_values"].numpy()
        if image.ndim != 3:
            return SampleView([("given", f"patches {list(image.shape)}"), (LEARNED, self.config.id2label[number])])
        given = f"an image {list(image.shape)}, from {image.min():.3g} to {image.max():.3g}"
        if getattr(processor, "do_normalize", False):
            image = image * np.reshape(processor.image_std, (-1, 1, 1)) + np.reshape(processor.image_mean, (-1, 1, 1))
        return SampleView([("given", given), (LEARNED, self.config.id2label[number])], image.round(4))

    def datasets(self) -> tuple[Any, Any]:
        """All ranks."""
        data, ranks = self._data, self._ranks
        if (Path(data.path) / _TRAIN).is_dir() and any(path.is_dir() for path in (Path(data.path) / _TRAIN).iterdir()):
            beside = next((str(path) for name in _TESTS if (path := Path(data.path) / name).is_dir()), "")
            paths = {"path": str(Path(data.path) / _TRAIN), "test_path": data.test_path or beside}
            if beside and not data.test_path and data.split != "random":
                raise DataError(f'data.split is "{data.split}", but {beside} is held out already: omit it')
            final_test = Path(data.path) / "test"
            if final_test.is_dir() and final_test.resolve() != Path(paths["test_path"]).resolve():
                command = shell_line(["hpctrain", "evaluate", "RUN", "--data", str(final_test)])
                self.report.append(f"training validates on {paths['test_path']}; score the test set with `{command}`")
            data = self._data = data.model_copy(update=paths)
        share_data_keys((data.path, data.test_path), ranks)
        root, test_root = ranks.each(lambda: (place_of(data.path), place_of(data.test_path or data.path)))
        train, labels, checksum = ranks.once(lambda: _listed(root, data.legacy_records))
        test, test_labels, test_checksum = train, labels, checksum
        if data.test_path:
            test, test_labels, test_checksum = ranks.once(lambda: _listed(test_root, data.legacy_records))
        numbers = self._number_classes(labels, test_labels)
        self.fingerprint["names or sizes of the images"] = checksum
        processor = self.preprocessor
        return self._split(
            LabelledImages(root, train, numbers, processor, data.augment),
            LabelledImages(test_root, test, numbers, processor, "none"),
            test_checksum,
        )

    @cached_property
    def _test_inputs(self) -> ImageInputs:
        return ImageInputs(self.preprocessor, "none")

    def example(self) -> Any:
        """See `PretrainedTask`."""
        from PIL import Image

        return self._test_inputs(Image.radial_gradient("L").convert("RGB")), 0

    def read_records(self, path: str) -> RecordFiles:
        """The images below a folder, in the order of their names, which are the field "file"."""
        share_data_keys((path,), self._ranks)
        root = self._ranks.each(lambda: place_of(path))
        if not root.is_dir():
            raise DataError(f"{path} is no folder: name one with images")
        files = self._ranks.once(lambda: PackedList([*_images_below(root)]))
        return RecordFiles(path, partial(_image_records, root, files), always_kept=("file",))

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """All get the first class, which nothing reads."""
        return self.collate([(self._test_inputs(_image_of(record)), 0) for record in records])


def _image_records(root: Place, files: PackedList) -> Iterator[list[CorpusRecord]]:
    for number in range(len(files)):
        name, size = files[number]
        yield [CorpusRecord(name, {"file": name, "bytes": size}, root / name)]


def _image_of(record: CorpusRecord) -> Any:
    from PIL import Image, ImageOps

    if record.file:
        return read_image(record.file)
    image = record.fields().get("image")
    if isinstance(image, str | Path):
        return read_image(Path(image).expanduser())
    if isinstance(image, np.ndarray) and image.dtype == np.uint8:
        image = Image.fromarray(image)
    if not isinstance(image, Image.Image):
        raise DataError(f"{record.place} is a {type(image).__name__}: pass a path, a PIL image, or an array of bytes")
    return _in_rgb(ImageOps.exif_transpose(image), record.place)


def read_image(path: Place) -> Any:
    """Upright, in RGB, on white where it is transparent. Raises DataError."""
    from PIL import Image, ImageOps

    try:
        with path.open("rb") as file, Image.open(file) as opened:
            image = ImageOps.exif_transpose(opened)
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        raise DataError(f"{path} cannot be read as an image ({error}): remove or replace it") from None
    return _in_rgb(image, path)


def _in_rgb(image: Any, path: object) -> Any:
    from PIL import Image

    if image.mode == "F":
        raise DataError(f"{path} has real numbers as pixels, whose range is unknown: save it with 8 or 16 bits")
    if image.mode.startswith("I"):  # Pillow would clip 16 bits at 255
        image = Image.fromarray((np.asarray(image).clip(0, 65535) >> 8).astype(np.uint8))
    if image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert("RGB")


def _images_below(path: Place, legacy: bool = False) -> Iterator[tuple[str, int]]:
    """Yield the name and the size of each image, folder by folder. Raises DataError."""
    from PIL import Image

    endings = {ending for ending, kind in Image.registered_extensions().items() if kind in Image.OPEN}
    endings -= {".h5", ".hdf", ".ps", ".eps", ".mpg", ".mpeg"}
    hidden = (".", "__MACOSX")  # cameras write names such as _DSC0001.JPG
    try:
        inside: Iterable[Place] = path.iterdir()
        for entry in sorted(inside, key=lambda entry: entry.name):
            if entry.name.startswith(hidden):
                continue
            files = files_below(entry, hidden, legacy=legacy) if entry.is_dir() else [entry]
            for file in files:
                if file.suffix.lower() in endings:
                    yield "/".join(parts_below(path, file)), num_bytes(file)
    except OSError as error:
        raise DataError(f"{error.filename} cannot be read: {error.strerror}") from None


def _listed(path: Place, legacy: bool) -> tuple[PackedList, list[str], int]:
    """The images with their labels, the distinct labels, and a checksum of their names and sizes."""
    files, checksum = [], 0
    for name, size in _images_below(path, legacy):
        if "/" in name:
            files.append((name, name.partition("/")[0]))
            checksum = crc32(repr((name, size)).encode(), checksum)
    if not files:
        raise DataError(f"{path} has no images in folders: it needs one for each class, as in {path}/cat/1.jpg")
    return PackedList(files), sorted({label for _, label in files}), checksum


def _random_box(width: int, height: int) -> tuple[float, float, float, float]:
    area, aspect = random.uniform(*_AREAS) * width * height, exp(random.uniform(-log(_ASPECT), log(_ASPECT)))
    across, down = min(sqrt(area * aspect), width), min(sqrt(area / aspect), height)
    left, top = random.uniform(0, width - across), random.uniform(0, height - down)
    return left, top, min(left + across, width), min(top + down, height)
