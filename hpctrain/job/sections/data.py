"""Section [data]: the training data."""

from __future__ import annotations

import codecs
from os.path import expanduser
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, PlainSerializer

from hpctrain.base.formatting import names_in
from hpctrain.base.path_variables import with_variables
from hpctrain.base.url import without_credentials
from hpctrain.job.sections.section import FilePath, Section, Width, Words

Delimiter = Annotated[
    str,
    Field(pattern=r"^(|\\t|[\t,;:|^~])$"),
    AfterValidator(lambda text: "\t" if text == r"\t" else text),  # \t on a command line means a tab
    Words(r'one of ",", ";", "\t", "|", ":", "^", "~"'),
]
DataPath = Annotated[
    str,
    AfterValidator(lambda text: expanduser(with_variables(text.removeprefix("file://")))),
    PlainSerializer(without_credentials),  # job.json is readable for everybody
]
_Real = Annotated[float, Field(ge=-1e38, le=1e38)]
_Value = str | Annotated[int, Field(ge=-(10**18), le=10**18)] | _Real
Choices = Annotated[
    dict[str, _Value | list[_Value]],
    Words('a table such as {time = "1991/2015", level = [500, 850]}, with dates in quotes'),
]


def _two(numbers: list[Any]) -> list[Any]:
    if len(numbers) != 2:
        raise ValueError(f"there are {len(numbers)}")
    return numbers


def _ascending(numbers: list[float]) -> list[float]:
    if not numbers[0] < numbers[1]:
        raise ValueError("the first is not the lesser")
    return numbers


def _encoding(name: str) -> str:
    """The name that Python uses for an encoding of text."""
    try:
        "".encode(name or "utf-8")
    except (LookupError, UnicodeError):
        raise ValueError("it is unknown") from None
    return name and codecs.lookup(name).name


class Data(Section):
    """The training data."""

    source: Literal[
        "digits",
        "npy",
        "csv",
        "parquet",
        "hdf5",
        "idx",
        "cifar",
        "images",
        "text",
        "stdlib",
        "functions",
        "burgers",
        "jsonl",
        "conll",
        "fields",
        "ocean",
    ] = Field(
        "digits",
        description="type of the data. Included are digits, stdlib (source code of Python's own library), "
        "functions (its syntax trees) and burgers (flows computed from a formula); all others are read from "
        "data.path; jsonl (JSON Lines) and conll (tagged words) need task.kind; fields (netCDF, Zarr) and the "
        "included ocean need task.kind=field_forecast",
    )
    path: DataPath = Field(
        "",
        description="training data: a file, a folder if the source supports it, or a URL (s3://...); fields: "
        "also a pattern",
    )
    test_path: DataPath = Field(
        "",
        description="test data; empty: the test set in data.path, if there is one (test files of idx or cifar, "
        "an array x_test beside x_train); otherwise data.test_fraction of the training data is held out",
    )
    test_fraction: float = Field(
        0.2,
        ge=0.0,
        lt=1.0,
        description="fraction of the samples held out for testing if there is no test_path; stdlib: fraction of "
        "the files",
    )
    test_split: Literal["auto", "fraction"] = Field(
        "auto", description="without test_path; fraction: hold out data.test_fraction even if data.path has a test set"
    )
    split: Literal["random", "stratified", "group", "time"] = Field(
        "random",
        description="which samples are held out. stratified: the same share of each class; group: all or none of "
        "those with the same value of data.split_column; time: the latest by that column",
    )
    split_column: str = Field(
        "", description="column, array or field with the group or the time; no input, unless it is named as one"
    )
    time_format: str = Field("", description="of data.split_column, as for strptime, e.g. '%d/%m/%Y'; empty: detected")
    digits_as_dates: bool = Field(
        True,
        description="data.split=time: order a column such as 20229, 202211 or 31122024 as dates; false: as numbers",
    )
    split_seed: int = Field(
        0, ge=0, description="seed for the choice of held-out samples, and for random and hash partitions"
    )
    features: list[str] = Field(
        [],
        description="columns or arrays to use as inputs; empty: all except data.target. fields: the states, forcings "
        "and constants that the model sees, always with data.target",
    )
    ignore: list[str] = Field([], description="columns or arrays that are no inputs, such as an id")
    target: Annotated[str | list[str], Words("text, or for csv and fields a list of texts")] = Field(
        "",
        description="column or array to predict; empty: the one called 'label', 'y', 'labels' or 'target'; csv: the "
        "one called 'label', 'labels' or 'target', or else the last column. csv, fields: also a list of names",
    )
    history: int = Field(1, ge=1, le=1000, description="fields: the times that the model sees for one step")
    series: str = Field(
        "auto",
        min_length=1,
        description="fields: what tells members and simulations apart: the name of a dimension, a single value or an "
        "attribute; file; or folder. auto: the usual names, or else files that have the same times",
    )
    dimensions: Annotated[
        list[str] | dict[str, str], Words('a table such as {timestep = "time"}, or a list such as ["time", "y", "x"]')
    ] = Field(
        [],
        description='fields: new names of dimensions, such as {timestep = "time"}; or, for axes without names, the '
        'names in their order, such as ["member", "time", "y", "x"]',
    )
    select: Choices = Field(
        {},
        description='fields: the part of data.path that is read, such as {time = "1991/2015", level = [500, 850], '
        'lat = "30/60/2"}. A text with a slash is a range with both ends, and may end with a stride',
    )
    test_select: Choices = Field(
        {},
        description="fields: the times or the series that are held out in place of data.test_fraction, such as {time = "
        '"2011/2015"} or {member = [8, 9]}',
    )
    anomalies: bool = Field(
        False, description="fields: learn the departure from the climatology, for targets with a yearly or daily cycle"
    )
    future_forcings: bool = Field(False, description="fields: a step also sees the forcings at the time it predicts")
    bounds: Annotated[
        Literal["none", "auto"] | dict[str, Annotated[list[_Real], AfterValidator(_two), AfterValidator(_ascending)]],
        Words('"none", "auto", or a table of finite limits such as {ice = [0, 1], rain = [0, 1e30]}'),
    ] = Field(
        "none",
        description="fields: limits of forecasts. auto: where the values of training pile up or end at 0, or else the "
        "valid range; a table such as {ice = [0, 1], rain = [0, 1e30]}: these, and auto for the other targets",
    )
    labelled: Literal["auto", True, False] = Field(
        "auto",
        description="for a model that reconstructs its inputs. auto: data.target, or a column that looks like labels, "
        "is left out; false: all columns are inputs; true: targets are found and checked as for other models",
    )
    categories: list[str] = Field([], description="csv, parquet: columns of words to use as inputs, one-hot encoded")
    header: Literal["auto", True, False] = Field(
        "auto", description="csv: whether the first row contains column names; auto: detected, and printed"
    )
    delimiter: Delimiter = Field("", description="csv: separator of values; empty: detected")
    decimal: Literal["", ".", ","] = Field(
        "", description="csv: the decimal mark; the other one may then separate thousands; empty: detected"
    )
    encoding: Annotated[str, AfterValidator(_encoding), Words('an encoding, such as "cp1252" or "shift_jis"')] = Field(
        "", description="csv, and texts of task.kind: their encoding; empty: UTF-8, UTF-16 or Windows-1252, detected"
    )
    skip_lines: int = Field(
        0, ge=0, le=10**9, description="csv: lines to skip at the beginning of a file; most titles are detected"
    )
    netcdf: Literal["all", "packing", "none"] = Field(
        "all",
        description="hdf5, fields: the conventions of netCDF that apply. all: also coordinates, dimensions, _Unsigned, "
        "valid ranges and default fill values; packing: only scale_factor, add_offset, _FillValue and missing_value; "
        "none: numbers as stored",
    )
    legacy_netcdf: bool = Field(
        False,
        description="hdf5, fields: find missing values as runs did whose job.json lacks this setting; they keep true",
    )
    shape: list[Width] = Field([], description="shape of one sample, e.g. [1, 28, 28]; empty: as stored in the source")
    channels: Literal["auto", "first", "last"] = Field(
        "auto",
        description="npy, hdf5, idx, tables with data.shape: position of the channels of images; last: images "
        "are (height, width, channels), and the model gets (channels, height, width); auto: detected for a cnn, "
        "unet, rnn or lstm",
    )
    scale: float = Field(1.0, gt=0.0, description="every input is first divided by this, e.g. 255 for bytes")
    normalize: Literal["none", "standard"] = Field(
        "standard", description="standard: subtract the mean and divide by the standard deviation of the training data"
    )
    normalize_per: Literal["feature", "sample_shape"] = Field(
        "sample_shape",
        description="one mean and deviation per feature (column of a table; channel of an image, which is the "
        "first of three axes), or one for each position of a sample",
    )
    normalize_targets: Literal["none", "standard"] = Field(
        "none",
        description="standard: learn values relative to their mean, in units of their standard deviation; the "
        "loss is then the fraction of unexplained variance",
    )
    missing: Literal["refuse", "drop", "impute"] = Field(
        "refuse",
        description="missing and non-finite values: refuse the data, drop the sample, or replace them by the mean",
    )
    missing_marks: Annotated[
        Literal["auto", "everywhere"] | list[str], Words('"auto", "everywhere", or a list such as ["NA", "-999"]')
    ] = Field(
        "auto",
        description="csv, parquet: the cells that are missing values, besides empty ones. auto: NA, None, null, ? and "
        "the like in columns of numbers, and if they are bare among quoted words; everywhere: these also among classes "
        "and categories; a list: its entries in all columns, and no others among classes and categories",
    )
    unseen_categories: Literal["refuse", "ignore"] = Field(
        "refuse",
        description="evaluate, predict, load_model: a word in data.categories that did not occur in training; ignore: "
        "it is none of the known categories, so its one-hot columns are 0",
    )
    partition: Literal["auto", "batch", "range", "random", "hash", "feature"] = Field(
        "auto",
        description="which samples a rank reads. batch: one block of every batch; range, random, hash: a fixed "
        "part of the data, of which it computes the samples in each batch; auto: batch, but each rank holds an even "
        "sample of a large csv or parquet table; feature: as auto, but ranks that share the layers of an mlp read only "
        "some inputs of each sample",
    )
    legacy_partition: bool = Field(
        False,
        description="csv, parquet: data.partition=auto means range, as up to version 0.6.0, whose runs resume with "
        "true. The ranks then see different classes if the rows are sorted",
    )
    shuffle: bool = Field(
        True, description="use a new order of the samples in each epoch, the same at every world size"
    )
    drop_last: bool = Field(
        False, description="leave out the last training batch of an epoch if it is not full; validation has all samples"
    )
    order: Literal["auto", "sorted", "chunks"] = Field(
        "auto",
        description="how more than 1,048,576 samples are shuffled and held out. auto: by keyed bijections, in constant "
        "memory; sorted: like fewer, with 30 bytes for each sample on every rank. chunks, for any number of samples "
        "in hdf5, parquet, npy or fields: held out as with auto, but shuffled so that an epoch reads each chunk or row "
        "group once. A continued run keeps its order",
    )
    shuffle_bytes: int = Field(
        2**30,
        ge=1,
        description="data.order=chunks: the size of the chunks that batches are drawn from, on all ranks together, at "
        "4 bytes for a number. It decides the order, so a continued run may change it only between epochs",
    )
    chunk_order: Literal["rounds", "lanes"] = Field(
        "rounds",
        description="data.order=chunks: rounds mixes as many chunks as data.shuffle_bytes holds; lanes, which runs of "
        "0.3.0 keep, mixes 64 or one for each sample of a batch",
    )
    changed: Literal["refuse", "accept"] = Field(
        "refuse",
        description="what to do if a continued run (run.resume) finds other data than before, or if arrays have other "
        "coordinates or units than in training; accept: continue, if number and shape of the samples are the same",
    )
    other_regions: Literal["refuse", "accept"] = Field(
        "refuse",
        description="hdf5, npy: arrays with other coordinates than in training, but the same shape and units; like "
        "data.changed, it holds for one start",
    )
    prefetch: int = Field(2, ge=0, description="batches prepared in the background; 0: none")
    workers: int = Field(
        0,
        ge=0,
        le=1024,
        description="threads of each rank that read, decode and prepare samples; for tasks, processes; 0: none",
    )
    decoded_copy: Literal["auto", "memory", "disk", "none"] = Field(
        "auto",
        description="where each node keeps the chunks and images that its ranks have decoded. disk: in $TMPDIR; "
        "auto: in memory if they take at most half of what is free, or else on a local disk. With auto and memory, "
        "it also keeps prepared samples of more than 256 MiB if they fit",
    )
    retries: int = Field(
        7,
        ge=0,
        le=10_000,
        description="data at a URL: retries of a request after transient errors, with waits that double from 0.25 s "
        "to 60 s; after the last one the job saves, and exits with code 75",
    )
    timeout_seconds: float = Field(
        30.0, gt=0.0, le=86_400.0, description="http, https, webhdfs: silence of the server after which a request fails"
    )
    grid: Annotated[list[Width], AfterValidator(_two), Words("two whole numbers, at least 1")] = Field(
        [128, 128], description="burgers: rows and columns of a field"
    )
    context: int = Field(64, ge=1, description="text: bytes in a sample; functions: maximum number of nodes of a tree")
    text: str = Field(
        "",
        description="task.kind: the field with the text, the chat or the prompt; empty: 'text', 'messages', 'prompt', "
        "or those of ShareGPT or Alpaca",
    )
    max_tokens: int = Field(
        0, ge=0, le=10**8, description="task.kind: tokens in a sample at most; 0: what the model takes, up to 1,024"
    )
    packing: Literal["auto", True, False, "apart"] = Field(
        "auto",
        description="causal_lm: join the texts, and cut them into samples of data.max_tokens; false: each record or "
        "line is a sample; apart: a sample has whole records, which do not see each other; auto: true for plain text",
    )
    mix: Annotated[
        dict[DataPath, Annotated[float, Field(gt=0.0)]],
        Words('a table of paths and numbers above 0, e.g. {"chats.jsonl" = 3, "books" = 1}'),
    ] = Field({}, description="task.kind: corpora in place of data.path, each with its weight among the samples")
    legacy_records: bool = Field(
        False,
        description="task.kind: read records and folders as runs did whose job.json lacks this setting; "
        "they resume with true",
    )
    legacy_files: Annotated[bool | Literal["listing"], Words('true, false or "listing"')] = Field(
        False,
        description="images, csv: find and read files as runs did whose job.json lacks this setting; they resume with "
        "true. listing, not for tuning: only leave out folders with _ in front, and formats besides PNG, JPEG, BMP "
        "and WebP",
    )
    legacy_reading: bool = Field(
        False, description="images, csv, fields: read files as version 0.4.0 did; its runs resume with true"
    )
    chat_template: str = Field("", description="causal_lm: a Jinja template for chats; empty: that of the tokenizer")
    cache_dir: FilePath = Field(
        "", description="task.kind: a folder for tokenised texts that all nodes see; empty: hpctrain in HF_HOME"
    )
    text_pair: str = Field("", description="text_classification: the field with the second text of a pair")
    mask_fraction: float = Field(0.15, gt=0.0, le=1.0, description="masked_lm: the fraction of tokens to predict")
    augment: Literal["crop_flip", "crop", "flip", "none"] = Field(
        "crop_flip", description="image_classification: random changes of training images; flip: left and right"
    )
    shrink_to: int = Field(
        0,
        ge=0,
        le=2**14,
        description="image_classification: the shorter side in pixels to which larger training images are shrunk "
        "before data.augment, for speed and a smaller decoded copy; 0: none are",
    )
    image_size: int = Field(
        0, ge=0, le=2**14, description="image_classification: side of the model's input in pixels; 0: as pretrained"
    )

    @property
    def target_name(self) -> str:
        """`target` as one text."""
        return self.target if isinstance(self.target, str) else ", ".join(self.target)

    @property
    def targets(self) -> list[str]:
        """The variables that a forecast predicts. A command line gives their list as one text."""
        if isinstance(self.target, list):
            return [*dict.fromkeys(self.target)]
        return names_in(self.target)

    @property
    def field_names(self) -> list[str]:
        """All variables that a forecast reads; none without targets."""
        return [*dict.fromkeys([*self.targets, *self.features])] if self.targets else []
