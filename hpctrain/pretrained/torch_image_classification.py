"""The task `image_classification`: a folder for each class, with images of any size and mode."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from math import exp, log, sqrt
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
from hpctrain.errors import DataError
from hpctrain.pretrained.torch_task import Classifier

_TRAIN, _TESTS = "train", ("validation", "val", "valid", "test")
_AREAS, _ASPECT = (0.25, 1.0), 4 / 3  # of a random crop


class LabelledImages:
    """Pairs of the model's input and a class."""

    def __init__(
        self, root: Place, files: PackedList, numbers: Mapping[str, int], processor: Any, augment: str
    ) -> None:
        """`files`: names below `root`, each with its label. `augment`: the setting."""
        from PIL import Image

        self._files, self._numbers, self._processor, self._augment = files, numbers, processor, augment
        self._root = root
        square, wide = (self._pixels(Image.new("RGB", (width, 64))).shape for width in (64, 96))
        self._size, self._keeps_aspect = (square[2], square[1]), square != wide

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> tuple[dict[str, torch.Tensor], int]:
        from PIL import Image, ImageOps

        name, label = self._files[index]
        image, options = read_image(self._root / name), {}
        if "flip" in self._augment and random.random() < 0.5:
            image = ImageOps.mirror(image)
        if "crop" in self._augment:
            image = image.resize(self._size, Image.Resampling.BILINEAR, _random_box(*image.size))
            options = {"do_resize": False, "do_center_crop": False}
        elif self._keeps_aspect:
            image = ImageOps.fit(image, self._size)
        return {"pixel_values": self._pixels(image, **options)}, self._numbers[label]

    def classes_at(self, rows: np.ndarray) -> np.ndarray:
        """The class numbers of these samples."""
        return np.array([self._numbers[self._files[row][1]] for row in rows.tolist()], np.int64)

    def _pixels(self, image: Any, **options: bool) -> torch.Tensor:
        pixels: torch.Tensor = self._processor(image, return_tensors="pt", **options)["pixel_values"][0]
        return pixels


class ImageClassification(Classifier):
    """The model's own image processor resizes test images, and normalises all."""

    auto_class, reads_images = "AutoModelForImageClassification", True

    def describe_sample(self, sample: Any) -> SampleView:
        """The image in its colours before the normalisation, and the class."""
        inputs, number = sample
        processor = self.preprocessor
        image = inputs["pixel_values"].numpy()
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
        train, labels, checksum = ranks.once(lambda: _listed(root))
        test, test_labels, test_checksum = train, labels, checksum
        if data.test_path:
            test, test_labels, test_checksum = ranks.once(lambda: _listed(test_root))
        numbers = self._number_classes(labels, test_labels)
        self.fingerprint["names or sizes of the images"] = checksum
        processor = self.preprocessor
        return self._split(
            LabelledImages(root, train, numbers, processor, data.augment),
            LabelledImages(test_root, test, numbers, processor, "none"),
            test_checksum,
        )


def read_image(path: Place) -> Any:
    """Upright, in RGB, on white where it is transparent. Raises DataError."""
    from PIL import Image, ImageOps

    try:
        with path.open("rb") as file, Image.open(file) as opened:
            image = ImageOps.exif_transpose(opened)
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        raise DataError(f"{path} cannot be read as an image ({error}): remove or replace it") from None
    if image.mode == "F":
        raise DataError(f"{path} has real numbers as pixels, whose range is unknown: save it with 8 or 16 bits")
    if image.mode.startswith("I"):  # Pillow would clip 16 bits at 255
        image = Image.fromarray((np.asarray(image).clip(0, 65535) >> 8).astype(np.uint8))
    if image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert("RGB")


def _listed(path: Place) -> tuple[PackedList, list[str], int]:
    """The images with their labels, the distinct labels, and a checksum of their names and sizes."""
    from PIL import Image

    endings = {ending for ending, kind in Image.registered_extensions().items() if kind in Image.OPEN}
    endings -= {".h5", ".hdf", ".ps", ".eps", ".mpg", ".mpeg"}
    files, checksum = [], 0
    try:
        inside: Iterable[Place] = path.iterdir()
        for folder in sorted((folder for folder in inside if folder.is_dir()), key=lambda folder: folder.name):
            found: Iterable[Place] = sorted(folder.rglob("*")) if isinstance(folder, Path) else folder.files()
            for file in found:
                name = Path(*parts_below(path, file))
                if file.suffix.lower() in endings and not any(
                    part.startswith((".", "__MACOSX")) for part in name.parts
                ):
                    files.append((str(name), folder.name))
                    checksum = crc32(repr((str(name), num_bytes(file))).encode(), checksum)
    except OSError as error:
        raise DataError(f"{error.filename} cannot be read: {error.strerror}") from None
    if not files:
        raise DataError(f"{path} has no images in folders: it needs one for each class, as in {path}/cat/1.jpg")
    return PackedList(files), sorted({label for _, label in files}), checksum


def _random_box(width: int, height: int) -> tuple[float, float, float, float]:
    area, aspect = random.uniform(*_AREAS) * width * height, exp(random.uniform(-log(_ASPECT), log(_ASPECT)))
    across, down = min(sqrt(area * aspect), width), min(sqrt(area / aspect), height)
    left, top = random.uniform(0, width - across), random.uniform(0, height - down)
    return left, top, min(left + across, width), min(top + down, height)
