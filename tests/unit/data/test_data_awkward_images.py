"""The same awkward image files give the same pixels to a job, to tuning, and to the trained models of both."""

from __future__ import annotations

import json
import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.tiny_pretrained import save_model

from hpctrain import load_job
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.preparation_file import from_arrays
from hpctrain.data.sources.image_files import list_images, read_image, read_pixels
from hpctrain.errors import DataError
from hpctrain.inference.file_data import open_labelled
from hpctrain.inference.file_inputs import open_unlabelled
from hpctrain.inference.settings import restored_job
from hpctrain.job.record import read_record
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.slabs import WHOLE
from hpctrain.train.job_data import JobData
from hpctrain.train.tasks.find_task import create_task
from hpctrain.train.trained_model import TrainedModel

MESH = Mesh(dict.fromkeys(("data", "experts", "pipeline", "tensor", "domain"), 1))
INK = np.zeros((8, 16), np.uint8)
INK[:, :8] = 255  # a whole block of JPEG, which keeps it exactly
SEEN, BLACK, WHITE = 255 - INK, 0 * INK, 0 * INK + 255
# Names, in their order, with what a person sees.
IMAGES = {
    "_other/plain.png": SEEN,
    "a/_DSC0001.JPG": SEEN,
    "a/alpha.png": SEEN,
    "a/cmyk.tif": SEEN,
    "a/deep.png": SEEN // 255 * 200,
    "a/grey_alpha.png": SEEN,
    "b/key.png": SEEN,
    "b/palette.gif": SEEN,
    "b/palette.png": SEEN,
    "b/turned.PNG": SEEN,
    "b/white_ink.png": INK,
}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    root = tmp_path / "images"
    for name in ("_other", "a", "b/.old", "__MACOSX/a"):
        (root / name).mkdir(parents=True)
    for name in ("a/._DSC0001.JPG", "a/Thumbs.db", ".DS_Store", "__MACOSX/a/1.png", "b/.old/1.png", "b/1.heic"):
        (root / name).write_text("no image")
    seen = Image.fromarray(SEEN)
    seen.convert("RGB").save(root / "_other/plain.png")
    seen.convert("RGB").save(root / "a/_DSC0001.JPG", quality=100)
    Image.fromarray(np.dstack([BLACK, BLACK, BLACK, INK])).save(root / "a/alpha.png")
    seen.convert("CMYK").save(root / "a/cmyk.tif")
    Image.fromarray(SEEN.astype(np.uint16) // 255 * 200 * 257).save(root / "a/deep.png")
    Image.fromarray(np.dstack([BLACK, INK])).save(root / "a/grey_alpha.png")
    Image.fromarray(SEEN // 255).save(root / "b/key.png", transparency=1)
    palette = Image.fromarray(SEEN // 255)
    palette.putpalette([0, 0, 0, 9, 9, 9])
    for name in ("b/palette.gif", "b/palette.png"):
        palette.save(root / name, transparency=1)
    orientation = Image.Exif()
    orientation[0x0112] = 6
    seen.transpose(Image.Transpose.ROTATE_90).save(root / "b/turned.PNG", exif=orientation)
    Image.fromarray(np.dstack([WHITE, WHITE, WHITE, INK])).save(root / "b/white_ink.png")
    return root


def recorded(settings: list[str], *, is_legacy: bool | str | None):
    """The job of a later command. `is_legacy`: data.legacy_files, which 0.3.0 lacks; None for a run of today."""
    tables = {"format": 1, **load_job(None, [*settings, "data.test_fraction=0"]).model_dump()}
    if is_legacy is None:
        tables["format"] = 2
    elif is_legacy is not True:
        tables["data"] |= {"legacy_files": is_legacy, "legacy_reading": False, "legacy_records": False}
    else:
        tables["data"]["legacy_records"] = False
    return restored_job(read_record(Path("job.json"), json.dumps(tables)), [], "")


def check_job(folder: Path, expected: dict[str, np.ndarray], *, is_legacy: bool | str) -> tuple[str, ...]:
    """Compare the pixels of training, evaluate, predict and load_model. Returns the notes, which all share."""
    settings = ["data.source=images", f"data.path={folder}", "data.normalize=none", "data.scale=1", "model.kind=mlp"]
    job = recorded(settings, is_legacy=is_legacy)
    data = JobData(job.data, job.training, job.predicts, job.sees_images, job.draws).open_alone()
    scored = open_labelled(job, data.preparation, str(folder), Group(Solo()), MESH)
    unlabelled = open_unlabelled(job, data.preparation, str(folder), Group(Solo()), MESH)
    kinds = np.asarray, False, (3, *INK.shape), (), False, None
    readers = {"_legacy_files": is_legacy is True, "_is_unchecked": job.data.is_unchecked}
    model = TrainedModel(None, 0, (), from_arrays(data.preparation), *kinds, **readers)
    rows = np.arange(len(data.train))
    for pixels in (
        data.train.read(rows)[0],
        scored.test.read(rows)[0],
        next(unlabelled.batches(range(len(unlabelled)), 99, WHOLE)).inputs,
        model.outputs([folder / name for name in expected]),
    ):
        np.testing.assert_array_equal(pixels, [[values] * 3 for values in expected.values()])
    assert {*unlabelled.data.report} <= {*scored.report} == {*data.report}
    return data.report


def check_tuning(folder: Path, expected: dict[str, np.ndarray], *, is_legacy: bool) -> tuple[str, ...]:
    """The same for a pretrained model."""
    base = save_model(folder.parent / "vit", "vit")
    settings = ["task.kind=image_classification", f"model.pretrained={base}", f"data.path={folder}"]
    task = create_task(recorded([*settings, "data.augment=none"], is_legacy=is_legacy))
    train, scored = task.datasets()[0], task.read_data(str(folder))
    records = [record for (record,) in task.read_records(str(folder)).blocks()]
    assert [record.place for record in records] == [*expected]
    images = [Image.fromarray(values).convert("RGB") for values in expected.values()]
    for inputs, _ in (
        task.collate([train[row] for row in range(len(train))]),
        task.collate([scored[row] for row in range(len(scored))]),
        task.collate_records(records),
        task.collate_records(task.as_records([Image.open(folder / name).copy() for name in expected])),
    ):
        wanted = task.preprocessor(images, return_tensors="pt")["pixel_values"]
        np.testing.assert_allclose(inputs["pixel_values"], wanted, atol=1e-6)
    return task.report


def test_the_reader_listing_keeps_its_folders_and_formats_but_no_misreading(folder: Path) -> None:
    expected = {name: image for name, image in IMAGES.items() if name[0] != "_" and name[-3:] not in ("tif", "gif")}
    assert "a/_DSC0001.JPG" in expected
    assert any("files that are not read" in note for note in check_job(folder, expected, is_legacy="listing"))


@pytest.mark.parametrize("is_legacy", [None, False])
@pytest.mark.parametrize("check", [check_job, check_tuning])
def test_every_way_in_sees_what_a_person_sees(folder: Path, check, is_legacy) -> None:
    notes = [note for note in check(folder, IMAGES, is_legacy=is_legacy) if note.startswith(f"{folder}: ")]
    assert notes == [
        f"{folder}: the classes include _other; to leave a folder out, begin its name with a dot",
        f"{folder}: files that are not read: 1 .heic",
        f"{folder}: files and folders that are not read because of the first character of their name: 1, such as "
        "b/.old",
        f"{folder}: all of these files are read as samples: 8 .png, 1 .jpg, 1 .tif, 1 .gif",
    ]


def test_older_runs_keep_their_files_and_pixels(folder: Path) -> None:
    check_tuning(folder, IMAGES | {"b/white_ink.png": WHITE}, is_legacy=True)
    (folder / "a/deep.png").unlink()  # such a job refused it
    without_alpha = {
        "a/alpha.png": BLACK,
        "a/grey_alpha.png": BLACK,
        "b/key.png": SEEN // 255,
        "b/palette.png": SEEN // 255 * 9,
        "b/turned.PNG": SEEN,
        "b/white_ink.png": WHITE,
    }
    assert "first character of their name: 3, such as _other" in check_job(folder, without_alpha, is_legacy=True)[-1]


def save_with_16_bits(path: Path, values: np.ndarray) -> None:
    """Pillow writes only grey images of 16 bits."""
    path.parent.mkdir(exist_ok=True, parents=True)
    if values.ndim == 2:
        Image.fromarray(values).save(path)
        return
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in values)
    header = struct.pack(">2I5B", *values.shape[1::-1], 16, {3: 2, 4: 6}[values.shape[2]], 0, 0, 0)
    chunks = b"IHDR" + header, b"IDAT" + zlib.compress(rows), b"IEND"
    parts = (struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)
    path.write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(parts))


@pytest.mark.parametrize(("name", "channels"), [("1.tif", ()), ("1.png", ()), ("1.png", (3,)), ("1.png", (4,))])
def test_all_16_bits_are_read(tmp_path: Path, name: str, channels: tuple[int, ...]) -> None:
    values = np.random.default_rng(0).integers(0, 2**16, (8, 16, *channels), np.uint16)
    if channels == (4,):
        values[..., 3] = 65_535
    save_with_16_bits(tmp_path / name, values)
    expected = values[..., :3] if channels else values
    np.testing.assert_array_equal((read_pixels(tmp_path / name, keeps_grey=True) * 257).round(), expected)


@pytest.mark.parametrize("is_compressed", [False, True])  # libtiff decodes only compressed files
@pytest.mark.parametrize("order", ["<", ">"])
def test_all_16_bits_of_a_colour_tiff_are_read(tmp_path: Path, order: str, is_compressed: bool) -> None:
    values = np.random.default_rng(0).integers(0, 2**16, (8, 16, 3), np.uint16)
    strip = values.astype(f"{order}u2").tobytes()
    strip = zlib.compress(strip) if is_compressed else strip
    # Width, height, bits, compression, RGB, the start of the strip, channels, and the rows and bytes of the strip.
    tags = {256: 16, 257: 8, 258: 16, 259: 8 if is_compressed else 1, 262: 2, 273: 122, 277: 3, 278: 8, 279: len(strip)}
    head = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HIH", 42, 8, len(tags))
    entries = b"".join(struct.pack(f"{order}HHIH2x", tag, 3, 1, value) for tag, value in tags.items())
    (tmp_path / "1.tif").write_bytes(head + entries + bytes(4) + strip)
    np.testing.assert_array_equal((read_pixels(tmp_path / "1.tif") * 257).round(), values)


@pytest.fixture
def dim(tmp_path: Path) -> Path:
    """As a camera of a microscope writes them: 400 counts, and 60 more in the picture."""
    for name, picture in {"a/1.tif": INK, "b/1.tif": SEEN}.items():
        save_with_16_bits(tmp_path / "dim" / name, 400 + picture.astype(np.uint16) // 255 * 60)
    Image.fromarray(INK).convert("RGB").save(tmp_path / "dim/a/0.png")
    return tmp_path / "dim"


def test_a_job_sees_a_dim_picture_and_a_stored_run_only_its_high_bytes(dim: Path) -> None:
    counts = {"a/1.tif": 400 + INK // 255 * np.float32(60), "b/1.tif": 400 + SEEN // 255 * np.float32(60)}
    check_job(dim, {"a/0.png": INK} | {name: values / 257 for name, values in counts.items()}, is_legacy=None)
    check_job(dim, {"a/0.png": INK} | dict.fromkeys(counts, BLACK + 1), is_legacy=False)


def test_tuning_refuses_dim_pictures_unless_the_run_has_begun_with_them(dim: Path) -> None:
    with pytest.raises(DataError, match="span only about 60 of the 65,536 levels"):
        check_tuning(dim, {}, is_legacy=None)
    check_tuning(dim, {"a/0.png": INK, "a/1.tif": BLACK + 1, "b/1.tif": BLACK + 1}, is_legacy=False)


@pytest.mark.parametrize("read", [read_image, read_pixels])
def test_pixels_of_an_unknown_range_are_refused(tmp_path: Path, read) -> None:
    for values, reason in ((INK.astype(np.int32) - 9, "outside of 0 to 65,535"), (np.float32(INK), "real numbers")):
        Image.fromarray(values).save(tmp_path / "1.tif")
        with pytest.raises(DataError, match=reason):
            read(tmp_path / "1.tif")


def save_pages(path: Path, *pages: np.ndarray) -> None:
    path.parent.mkdir(exist_ok=True, parents=True)
    first, *others = (Image.fromarray(page).convert("RGB") for page in pages)
    first.save(path, save_all=True, append_images=others)


@pytest.mark.parametrize("check", [check_job, check_tuning])
def test_a_stack_is_refused_unless_the_run_has_begun_with_its_first_page(tmp_path: Path, check) -> None:
    save_pages(tmp_path / "images/a/1.tif", INK)
    save_pages(stack := tmp_path / "images/b/1.tif", SEEN, INK)
    with pytest.raises(DataError, match=r"b/1\.tif has several pages"):
        check(tmp_path / "images", {}, is_legacy=None)
    for read in (read_image, read_pixels):  # also for a single prediction
        with pytest.raises(DataError, match="several pages"):
            read(stack)
    check(tmp_path / "images", {"a/1.tif": INK, "b/1.tif": SEEN}, is_legacy=False)


def test_a_preview_and_a_rare_animation_are_no_stacks(tmp_path: Path) -> None:
    save_pages(tmp_path / "1.gif", INK, SEEN)
    with pytest.raises(DataError, match="several pages or frames"):
        list_images(tmp_path, has_classes=False)
    save_pages(tmp_path / "2.tif", INK, INK[::2, ::2])
    Image.fromarray(INK).save(tmp_path / "3.jpg")
    files, _ = list_images(tmp_path, has_classes=False)
    assert [np.array_equal(read_pixels(file)[..., 0], INK) for file in files] == [True] * 3


def test_a_picture_with_an_unused_fourth_channel_stays_visible():
    unused, empty = (Image.fromarray(np.dstack([colour] * 3 + [BLACK])) for colour in (SEEN, BLACK))
    assert np.array_equal(np.asarray(read_image(unused))[..., 0], SEEN)
    assert np.array_equal(np.asarray(read_image(empty))[..., 0], WHITE)


def test_masks_beside_photographs_are_counted(tmp_path):
    for name in ("1.png", "1_mask.tif"):
        Image.fromarray(INK).save(tmp_path / name)
    assert list_images(tmp_path, has_classes=False)[1] == (
        f"{tmp_path}: all of these files are read as samples: 1 .png, 1 .tif",
    )


@pytest.mark.parametrize("tunes", [False, True])
def test_set_aside_folders_are_no_samples_and_unicode_forms_are_one_class(tmp_path: Path, tunes: bool) -> None:
    for name in ("caf\u00e9", "cafe\u0301", "tea", "tea/_rejected"):
        (tmp_path / "images" / name).mkdir(parents=True)
        Image.fromarray(INK).save(tmp_path / "images" / name / "1.png")
    settings = [f"data.path={tmp_path / 'images'}", "data.test_fraction=0", "data.source=images"]
    if tunes:
        settings += ["task.kind=image_classification", f"model.pretrained={save_model(tmp_path / 'vit', 'vit')}"]
    tables = load_job(None, settings).model_dump()
    for expected in ([0, 0, 1], [0, 0, 1, 1]):
        job = read_record(Path("job.json"), json.dumps({"format": 2, **tables})).job()
        if tunes:
            data = create_task(job)
            classes = [label for _, label in map(data.datasets()[0].__getitem__, range(len(expected)))]
        else:
            data = JobData(job.data, job.training, job.predicts, job.sees_images, job.draws).open_alone()
            classes = data.train.read(np.arange(len(data.train)))[1].tolist()
        assert classes == expected
        assert ("tea/_rejected" in " ".join(data.report)) == (len(expected) == 3)
        tables["data"]["earlier_readers"] = ["reading"]
