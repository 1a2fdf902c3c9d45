"""The task `image_classification`: a folder for each class, with images of any size and mode."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.utils.data import Subset

from hpctrain.base.printable import shell_line
from hpctrain.data.decoded_copy import CopyStorage, DecodedCopy
from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.data.sources.catalog import PackedList
from hpctrain.data.sources.decoded_array import DecodedArray
from hpctrain.data.sources.encrypted import EncryptedPath, share_data_keys
from hpctrain.data.sources.files import Place, num_bytes, parts_below, place_of, reading
from hpctrain.data.sources.image_files import LegacyReader, list_images, read_image, refuse_dim
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.pretrained.kept_images import KeptImages, sampled_rows, sizes_of, slot_pixels
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord, listing_below
from hpctrain.pretrained.torch_classifier import Classifier
from hpctrain.pretrained.torch_image_inputs import ImageInputs, shrunk_size
from hpctrain.pretrained.torch_image_inputs import _random_box as _random_box  # for scripts that crop alike

_TRAIN, _TESTS = "train", ("validation", "val", "valid", "test")


class LabelledImages:
    """Pairs of the model's input and a class."""

    def __init__(
        self,
        root: Place,
        files: PackedList,
        numbers: Mapping[str, int],
        inputs: ImageInputs,
        read: Callable[..., Any] = read_image,
    ) -> None:
        """`files`: names below `root`, each with its label. `read`: like `read_image`."""
        self._root, self._files, self._numbers, self._inputs = root, files, numbers, inputs
        self._read = read
        self._kept: KeptImages | None = None

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> tuple[dict[str, torch.Tensor], int]:
        name, label = self._files[index]
        image = self._kept.get(index) if self._kept else None
        if image is None:
            image = self._inputs.prepare(self._read(self._root / name, self._inputs.shrink_to))
            if self._kept:
                self._kept.put(index, image)
        return self._inputs.finish(image), self._numbers[label]

    def path_of(self, index: int) -> Place:
        """Return the file of a sample."""
        name: str = self._files[index][0]
        return self._root / name

    def keep(self, rows: np.ndarray, ranks: RankGroup) -> DecodedArray:
        """Keep these images, once the array has memory. All ranks."""
        shrink_to = self._inputs.shrink_to
        advice = ""
        if size := self._inputs.final_size:
            sizes = [size]
        else:
            paths = [self._root / self._files[row][0] for row in sampled_rows(rows)]
            sizes = ranks.once(lambda: [shrunk_size(size, shrink_to) for size in sizes_of(paths)])
            advice = "Images are decoded again in each epoch"
            if shrink_to:  # a JPEG that is decoded at a smaller scale may get a pixel more
                sizes = [(width + 1, height + 1) for width, height in sizes]
            else:
                advice += "; data.shrink_to=256 makes them smaller"
        is_encrypted = isinstance(self._root, EncryptedPath)
        self._kept = KeptImages(str(self._root), rows, slot_pixels(sizes), is_encrypted=is_encrypted, advice=advice)
        return self._kept.array

    def classes_at(self, rows: np.ndarray) -> np.ndarray:
        """The class numbers of these samples."""
        return np.array([self._numbers[self._files[row][1]] for row in rows.tolist()], np.int64)


class ImageClassification(Classifier):
    """The model's own image processor resizes test images, and normalises all."""

    auto_class, reads_images = "AutoModelForImageClassification", True

    def name_sample(self, dataset: LabelledImages, index: int) -> str:
        """Return the path of the image."""
        return str(dataset.path_of(index))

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
            self.found_test_path = beside
        share_data_keys((data.path, data.test_path), ranks)
        root, test_root = ranks.each(lambda: (place_of(data.path), place_of(data.test_path or data.path)))
        sizes = self._list(root, has_classes=True)
        train, labels, checksum = ranks.once(lambda: _labelled(sizes))
        test, test_labels, test_checksum = train, labels, checksum
        if data.test_path:
            test_sizes = self._list(test_root, has_classes=True)
            test, test_labels, test_checksum = ranks.once(lambda: _labelled(test_sizes))
        numbers = self._number_classes(labels, test_labels)
        self.fingerprint["names or sizes of the images"] = checksum
        self._sides = self._split(
            LabelledImages(
                root, train, numbers, ImageInputs(self.preprocessor, data.augment, data.shrink_to), self._read
            ),
            LabelledImages(test_root, test, numbers, self._test_inputs, self._read),
            test_checksum,
        )
        return self._sides

    @property
    def _legacy(self) -> LegacyReader:
        return "tuning" if self._data.legacy_files is True or self._data.legacy_records else ""

    @property
    def _read(self) -> Callable[..., Any]:
        return partial(read_image, legacy=self._legacy, is_unchecked=self._data.is_unchecked)

    def _list(self, root: Place, *, has_classes: bool) -> PackedList:
        """The name and the size of each image below a folder. All ranks."""

        def find() -> tuple[PackedList, tuple[str, ...]]:
            walk = partial(listing_below, legacy=self._data.legacy_records)
            with reading(str(root)):
                images, notes = list_images(
                    root,
                    has_classes=has_classes,
                    legacy=self._legacy,
                    legacy_reading=self._data.legacy_reading,
                    is_unchecked=self._data.is_unchecked,
                    walk=walk,
                )
                if has_classes and not self._data.is_unchecked:
                    refuse_dim(root, images)
                return PackedList(("/".join(parts_below(root, file)), num_bytes(file)) for file in images), notes

        sizes, notes = self._ranks.once(find)
        self.report += [note for note in notes if note not in self.report]
        return sizes

    def keep_decoded(self, storage: CopyStorage) -> tuple[str, ...]:
        """Decode the images of `datasets` once for each node; return notes. All ranks, before workers start."""
        if self._data.decoded_copy == "none":
            return ()
        if self._data.workers and self.start_method() != "fork":
            return ('images are decoded in each epoch: only workers that start by "fork" share a decoded copy',)
        arrays = []
        for side in filter(None, self._sides):
            images, rows = side, np.arange(len(side))
            if isinstance(side, Subset):
                images, rows = side.dataset, np.asarray(side.indices[:])
            arrays.append(images.keep(rows, self._ranks))
        return DecodedCopy(arrays, storage).notes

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
        files = self._list(root, has_classes=False)
        return RecordFiles(path, partial(_image_records, root, files), always_kept=("file",))

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """All get the first class, which nothing reads."""
        images = (self._read(_image_of(record)) for record in records)
        return self.collate([(self._test_inputs(image), 0) for image in images])


def _image_records(root: Place, files: PackedList) -> Iterator[list[CorpusRecord]]:
    for number in range(len(files)):
        name, size = files[number]
        yield [CorpusRecord(name, {"file": name, "bytes": size}, root / name)]


def _image_of(record: CorpusRecord) -> Any:
    """The file or the image of Pillow in a record. Raises DataError."""
    from PIL import Image

    image = record.file or record.fields().get("image")
    if isinstance(image, np.ndarray) and image.dtype == np.uint8:
        image = Image.fromarray(image)
    if not record.file and not isinstance(image, str | Path | Image.Image):
        raise DataError(f"{record.place} is a {type(image).__name__}: pass a path, a PIL image, or an array of bytes")
    return image


def _labelled(sizes: PackedList) -> tuple[PackedList, list[str], int]:
    """The images with their labels, the distinct labels, and a checksum of their names and sizes."""
    files, checksum = [], 0
    for name, size in sizes:
        files.append((name, name.partition("/")[0]))
        checksum = crc32(repr((name, size)).encode(), checksum)
    return PackedList(files), sorted({label for _, label in files}), checksum
