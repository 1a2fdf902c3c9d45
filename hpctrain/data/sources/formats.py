"""Recognises the format of a file by its first bytes, so that a message can name it and say what to do."""

from __future__ import annotations

import re
from dataclasses import dataclass

HEAD_BYTES = 512
"""So many bytes at the beginning of a file show its format."""
_CONTROLS = bytes([*range(2, 9), *range(14, 27), *range(28, 32)])  # exports also use NUL, SOH and ESC in text


@dataclass(frozen=True)
class Format:
    """A file format.

    Attributes:
        signature: a regular expression for the beginning of a file.
        description: what the file is, and what to do with it.
        sources: the values of `data.source` that read it.
    """

    signature: bytes
    description: str
    sources: tuple[str, ...] = ()


def _as_parquet(reader: str) -> str:
    return f'convert it with pandas.{reader}(path).to_parquet("data.parquet")'


_UNPACK = "unpack it, or compress it with gzip"
_EXPORT = "export the data as CSV, Parquet or HDF5"
_ZIP = rb"PK\x03\x04.{26}"  # followed by the name of the first member
ENCRYPTED = (
    "encrypted: give the job its key, and let data.path name the whole folder that `hpctrain encrypt` has written, or "
    "something in it"
)
_FORMATS = (
    Format(rb"hpctrain encrypted \d+\n", ENCRYPTED),
    Format(rb"crypt4gh\x01\0", "a Crypt4GH file: convert it with `hpctrain encrypt --crypt4gh-key KEY`"),
    Format(rb"PAR1[\0\x15]", 'a Parquet file: set data.source to "parquet"', ("parquet",)),
    Format(rb"\x89HDF", 'an HDF5 or netCDF-4 file: set data.source to "hdf5"', ("hdf5",)),
    Format(rb"MATLAB 7\.3 MAT", 'a MATLAB file, which is HDF5: set data.source to "hdf5"', ("hdf5",)),
    Format(rb"\x93NUMPY", 'a NumPy file: set data.source to "npy", and let its name end with .npy', ("npy",)),
    Format(_ZIP + rb"[^\0]{1,200}\.npy", 'a NumPy archive: set data.source to "npy"', ("npy",)),
    Format(_ZIP + rb"(\[Content_Types|_rels/|docProps/|xl/)", "an Excel workbook (xlsx): save the table as CSV"),
    Format(_ZIP + rb"mimetypeapplication/vnd\.oasis", "an OpenDocument file (ods): save the table as CSV"),
    Format(_ZIP + rb"[^\0]{1,200}/data\.pkl", "a PyTorch file, which is a pickle: save its tensors with numpy.savez"),
    Format(_ZIP, "a zip archive: unpack it"),
    Format(rb"\xd0\xcf\x11\xe0", "an old Excel workbook (xls): save the table as CSV"),
    Format(rb"CDF[\x01\x02\x05]", "a netCDF-3 file: convert it to netCDF-4, with nccopy -k nc4 old.nc new.nc"),
    Format(rb"\x0e\x03\x13\x01", "an HDF4 file: convert it with h4toh5"),
    Format(rb"ARROW1\0|FEA1.{0,8}\0", f"an Arrow (Feather) file: {_as_parquet('read_feather')}"),
    Format(rb"\xff{4}..\0\0\x10\0", "an Arrow stream: write its table with pyarrow.parquet.write_table"),
    Format(rb"ORC[\0-\x08\x0b-\x1f\x80-\xff]|ORC\n.{0,3}\0", f"an ORC file: {_as_parquet('read_orc')}"),
    Format(rb"Obj\x01", f"an Avro file: {_EXPORT}"),
    Format(
        rb"\x80[\x02-\x05]",
        "a pickle, which is never read because it can run code: save its arrays with numpy.savez, or its table "
        "with to_parquet",
    ),
    Format(rb"SQLite format 3\0", f"an SQLite database: {_EXPORT}"),
    Format(rb"MATLAB 5\.0 MAT", "an old MATLAB file: save it with -v7.3, which is HDF5"),
    Format(rb"RD[AX][23]\n|X\n\0\0\0", f"a data file of R: {_EXPORT}"),
    Format(rb"<stata_dta>", f"a Stata file: {_as_parquet('read_stata')}"),
    Format(rb"\$FL[23]@", f"an SPSS file: {_as_parquet('read_spss')}"),
    Format(rb"GRIB.{3}[\x01\x02]", "a GRIB file: convert it to netCDF-4"),
    Format(rb"SIMPLE  = {20}T", f"a FITS file: {_EXPORT}"),
    Format(rb"root\0", f"a ROOT file: {_EXPORT}"),
    Format(rb'.{4}\0{4}\{"', "a safetensors file: save its arrays with numpy.savez"),
    Format(rb"%PDF-", f"a PDF document: {_EXPORT}"),
    Format(
        rb"\x89PNG|\xff\xd8\xff|II\*\0|MM\0\*|GIF8[79]a",
        'an image: set data.source to "images", and data.path to a folder of PNG or JPEG files',
    ),
    Format(rb".{257}ustar", "a tar archive: unpack it"),
    Format(rb"7z\xbc\xaf|Rar!\x1a", "a 7z or RAR archive: unpack it"),
    Format(rb"\x1f\x8b", "compressed with gzip: unpack it", ("csv", "text", "idx")),
    Format(rb"BZh[1-9]", f"compressed with bzip2: {_UNPACK}"),
    Format(rb"\xfd7zXZ", f"compressed with xz: {_UNPACK}"),
    Format(rb"\x28\xb5\x2f\xfd", f"compressed with zstd: {_UNPACK}"),
    Format(rb"\x04\x22\x4d\x18", f"compressed with lz4: {_UNPACK}"),
    Format(rb"\xff\xfe|\xfe\xff", 'text in UTF-16: for a table set data.source to "csv"', ("csv", "text")),
    Format(rb"version https://git-lfs", "a Git LFS pointer, without the data: run git lfs pull"),
    Format(
        rb'(\xef\xbb\xbf)?\s*(\{\s*"|\[\s*[\[{])',
        "JSON: write it as a table, as pandas.read_json(path).to_parquet does (for JSON Lines with lines=True)",
        ("text",),
    ),
    Format(rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype html|html)", "a web page (HTML): download the file itself", ("text",)),
    Format(rb"(\xef\xbb\xbf)?\s*<\?xml", f"XML: {_as_parquet('read_xml')}", ("text",)),
    Format(rb"(?i)(%[^\n]*\n|\s)*@relation\s", "an ARFF file: keep only the lines below @data", ("text",)),
)
_TEXT = Format(b"", 'text: for a table set data.source to "csv"', ("csv", "text"))
_UNKNOWN = Format(
    b"", f"binary data of an unknown format: {_EXPORT}", ("text", "npy", "parquet", "hdf5", "idx", "cifar")
)


def other_format(head: bytes, source: str) -> str:
    """What a file with this beginning is, and what to do, if the source cannot read it; else empty."""
    head = head[:HEAD_BYTES]
    found = next((known for known in _FORMATS if re.match(known.signature, head, re.DOTALL)), None)
    if found is None:
        num_controls = len(head) - len(head.translate(None, _CONTROLS))
        is_binary = num_controls > len(head) / 32
        is_table = not num_controls and b"\0" not in head and re.search(rb"[,;\t]", head)
        found = _UNKNOWN if is_binary else _TEXT if is_table else None
    return "" if found is None or source in found.sources else found.description
