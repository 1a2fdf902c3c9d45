"""Section [data]: the training data."""

from __future__ import annotations

import codecs
from math import inf
from os.path import expanduser
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, PlainSerializer, SerializerFunctionWrapHandler, model_serializer

from hpctrain.base.formatting import names_in
from hpctrain.base.path_variables import with_variables
from hpctrain.base.url import without_credentials
from hpctrain.job.limits import ANY, WIDTH
from hpctrain.job.sections.conditions import (
    ARRAYS,
    FIELDS,
    NUMBERS,
    TABLES,
    TEXT_TASKS,
    TOKENS,
)
from hpctrain.job.sections.facts import SAFE, Effect, SafeValues, Trait, declared_facts, setting
from hpctrain.job.sections.section import FilePath, Section, Width, Words

_STATISTICS = "statistics of the samples would be used and stored without noise"
_JOINED = "one record would shift the samples of all later ones"
_OF_RECORDS = ("npy", "csv", "parquet", "hdf5", "idx", "cifar", "images", "jsonl", "conll")
INCLUDED_SOURCES = ("digits", "stdlib", "functions", "burgers")
"""These data are public."""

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
    ] = setting(
        "digits",
        description="type of the data. Included are digits, stdlib (source code of Python's own library), "
        "functions (its syntax trees) and burgers (flows computed from a formula); all others are read from "
        "data.path; jsonl (JSON Lines) and conll (tagged words) need task.kind; fields (netCDF, Zarr) and the "
        "included ocean need task.kind=field_forecast",
        effect=Effect.DATA,
        privacy=SafeValues(
            (*_OF_RECORDS, *INCLUDED_SOURCES),
            f"{_JOINED}; use task.kind=causal_lm with data.packing=false, or a task with a sample for each record",
            lambda job: job.data.source == "text" and job.task.kind in ("causal_lm", "masked_lm"),
        ),
        traits=Trait.TUNING | Trait.FIELDS | Trait.CHANGEABLE,
    )
    path: DataPath = setting(
        "",
        description="training data: a file, a folder if the source supports it, or a URL (s3://...); fields: "
        "also a pattern",
        effect=Effect.DATA,
        privacy=SAFE,
        traits=Trait.TUNING | Trait.FIELDS | Trait.PATH | Trait.SAME_SURVEY,
    )
    test_path: DataPath = setting(
        "",
        description="test data; empty: the test set in data.path, if there is one (test files of idx or cifar, "
        "an array x_test beside x or x_train); otherwise data.test_fraction of the training data is held out",
        effect=Effect.DATA,
        privacy=SAFE,
        traits=Trait.TUNING | Trait.FIELDS | Trait.PATH | Trait.SAME_SURVEY,
    )
    test_features: list[str] = setting(
        [],
        description="hdf5, npy: the arrays with the inputs in data.test_path, if their names differ from those of "
        "training; in the same order",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": ARRAYS},
        max_entries=10**6,
    )
    test_target: str = setting(
        "",
        description="hdf5, npy: the array to predict in data.test_path, if its name differs from that of training",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": ARRAYS},
    )
    test_fraction: float = setting(
        0.2,
        ge=0.0,
        lt=1.0,
        description="fraction of the samples held out for testing if there is no test_path; stdlib: fraction of "
        "the files",
        effect=Effect.DATA,
        privacy=SAFE,
        traits=Trait.TUNING | Trait.FIELDS,
    )
    test_split: Literal["auto", "fraction"] = setting(
        "auto",
        description="without test_path; fraction: hold out data.test_fraction even if data.path has a test set",
        effect=Effect.DATA,
        privacy=SAFE,
    )
    split: Literal["random", "stratified", "group", "time"] = setting(
        "random",
        description="which samples are held out. stratified: the same share of each class; group: all or none of "
        "those with the same value of data.split_column; time: the latest by that column",
        effect=Effect.DATA,
        privacy=SafeValues(
            ("random",),
            "one record would shift the split of the others; omit it, or give public data as data.test_path",
        ),
        traits=Trait.TUNING | Trait.FIELDS,
    )
    split_column: str = setting(
        "",
        description="column, array or field with the group or the time; no input, unless it is named as one",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": (*TABLES, *ARRAYS, "jsonl", "conll")},
        traits=Trait.TUNING,
    )
    time_format: str = setting(
        "",
        description="of data.split_column, as for strptime, e.g. '%d/%m/%Y'; empty: detected",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.split": ("time",)},
        traits=Trait.TUNING,
    )
    digits_as_dates: bool = setting(
        True,
        description="data.split=time: order a column such as 20229, 202211 or 31122024 as dates; false: as numbers",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.split": ("time",)},
        traits=Trait.TUNING,
    )
    split_seed: int = setting(
        0,
        ge=0,
        description="seed for the choice of held-out samples, and for random and hash partitions",
        effect=Effect.DATA,
        privacy=SAFE,
        limit=ANY,
        traits=Trait.TUNING,
    )
    features: list[str] = setting(
        [],
        description="columns or arrays to use as inputs; empty: all except data.target. fields: the states, forcings "
        "and constants that the model sees, always with data.target",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"data.source": (*TABLES, *ARRAYS, *FIELDS)},
        max_entries=10**6,
        traits=Trait.FIELDS,
    )
    ignore: list[str] = setting(
        [],
        description="columns or arrays that are no inputs, such as an id",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"data.source": (*TABLES, *ARRAYS)},
        max_entries=10**6,
    )
    target: Annotated[str | list[str], Words("text, or for csv and fields a list of texts")] = setting(
        "",
        description="column or array to predict; empty: the one called 'label', 'y', 'labels' or 'target'; csv: the "
        "one called 'label', 'labels' or 'target', or else the last column. csv, fields: also a list of names",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": (*TABLES, *ARRAYS, "cifar", "jsonl", "conll", *FIELDS)},
        max_entries=10**6,
        traits=Trait.TUNING | Trait.FIELDS | Trait.CHANGEABLE,
    )
    history: int = setting(
        1,
        ge=1,
        le=1000,
        description="fields: the times that the model sees for one step",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
    )
    series: str = setting(
        "auto",
        min_length=1,
        description="fields: what tells members and simulations apart: the name of a dimension, a single value or an "
        "attribute; file; or folder. auto: the usual names, or else files that have the same times",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
        traits=Trait.CHANGEABLE,
    )
    dimensions: Annotated[
        list[str] | dict[str, str], Words('a table such as {timestep = "time"}, or a list such as ["time", "y", "x"]')
    ] = setting(
        [],
        description='fields: new names of dimensions, such as {timestep = "time"}; or, for axes without names, the '
        'names in their order, such as ["member", "time", "y", "x"]',
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
        max_entries=100,
        traits=Trait.CHANGEABLE,
    )
    select: Choices = setting(
        {},
        description='fields: the part of data.path that is read, such as {time = "1991/2015", level = [500, 850], '
        'lat = "30/60/2"}. A text with a slash is a range with both ends, and may end with a stride',
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
        max_entries=100,
    )
    test_select: Choices = setting(
        {},
        description="fields: the times or the series that are held out in place of data.test_fraction, such as {time = "
        '"2011/2015"} or {member = [8, 9]}',
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
        max_entries=100,
    )
    anomalies: bool = setting(
        False,
        description="fields: learn the departure from the climatology, for targets with a yearly or daily cycle",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
    )
    future_forcings: bool = setting(
        False,
        description="fields: a step also sees the forcings at the time it predicts",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
    )
    bounds: Annotated[
        Literal["none", "auto"] | dict[str, Annotated[list[_Real], AfterValidator(_two), AfterValidator(_ascending)]],
        Words('"none", "auto", or a table of finite limits such as {ice = [0, 1], rain = [0, 1e30]}'),
    ] = setting(
        "none",
        description="fields: limits of forecasts. auto, the default of that task: where the values of training pile up "
        "or end at 0, or else the valid range; a table such as {ice = [0, 1], rain = [0, 1e30]}: these, and auto for "
        "the other targets",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("field_forecast",)},
        max_entries=10_000,
    )
    labelled: Literal["auto", True, False] = setting(
        "auto",
        description="for a model that reconstructs its inputs. auto: data.target, or a column that looks like labels, "
        "is left out; false: all columns are inputs; true: targets are found and checked as for other models",
        effect=Effect.DATA,
        privacy=SafeValues(
            ("auto", False), "labels that are not learned would be stored; omit it", lambda job: not job.reconstructs
        ),
    )
    categories: list[str] = setting(
        [],
        description="csv, parquet: columns of words to use as inputs, one-hot encoded",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": TABLES},
        max_entries=10**6,
        traits=Trait.SIZE,
    )
    header: Literal["auto", True, False] = setting(
        "auto",
        description="csv: whether the first row contains column names; auto: detected, and printed",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": ("csv",)},
        traits=Trait.CHANGEABLE,
    )
    delimiter: Delimiter = setting(
        "",
        description="csv: separator of values; empty: detected",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": ("csv",)},
        traits=Trait.CHANGEABLE,
    )
    decimal: Literal["", ".", ","] = setting(
        "",
        description="csv: the decimal mark; the other one may then separate thousands; empty: detected",
        effect=Effect.DATA,
        privacy=SAFE,
        traits=Trait.CHANGEABLE,
    )
    encoding: Annotated[str, AfterValidator(_encoding), Words('an encoding, such as "cp1252" or "shift_jis"')] = (
        setting(
            "",
            description="csv, and texts of task.kind: their encoding; empty: UTF-8",
            effect=Effect.DATA,
            privacy=SAFE,
            traits=Trait.TUNING | Trait.CHANGEABLE,
        )
    )
    skip_lines: int = setting(
        0,
        ge=0,
        le=10**9,
        description="csv: lines to skip at the beginning of a file; most titles are detected",
        effect=Effect.DATA,
        privacy=SAFE,
        traits=Trait.CHANGEABLE,
    )
    totals: Literal["refuse", "drop", "keep"] = setting(
        "refuse",
        description="csv: last rows with the sums or means of the columns: refuse the file, drop them, or keep them as "
        "samples",
        effect=Effect.DATA,
        privacy=SafeValues(("refuse", "keep"), "the other records would decide whether one is dropped; remove the row"),
        used_with={"data.source": ("csv",)},
        traits=Trait.CHANGEABLE | Trait.SAME_PREDICTIONS,
    )
    unwritten: Literal["refuse", "accept"] = setting(
        "refuse",
        description="hdf5, fields: parts of an HDF5 dataset that were never written, and would be read as a number "
        "such as 0",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"data.source": ("hdf5", "fields")},
        traits=Trait.FIELDS,
    )
    netcdf: Literal["all", "packing", "none"] = setting(
        "all",
        description="hdf5, fields: the conventions of netCDF that apply. all: also coordinates, dimensions, _Unsigned, "
        "valid ranges and default fill values; packing: only scale_factor, add_offset, _FillValue and missing_value; "
        "none: numbers as stored",
        effect=Effect.DATA,
        privacy=SAFE,
        traits=Trait.FIELDS | Trait.CHANGEABLE,
    )
    shape: list[Width] = setting(
        [],
        description="shape of one sample, e.g. [1, 28, 28]; empty: as stored in the source",
        effect=Effect.DATA,
        privacy=SAFE,
        limit=WIDTH,
        max_entries=31,  # arrays of NumPy 1 have at most 32 axes, and one is that of the samples
    )
    channels: Literal["auto", "first", "last"] = setting(
        "auto",
        description="npy, hdf5, idx, tables with data.shape: position of the channels of images; last: images "
        "are (height, width, channels), and the model gets (channels, height, width); auto: detected for a cnn, "
        "unet, rnn or lstm",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": (*ARRAYS, *TABLES, "idx")},
    )
    scale: float = setting(
        1.0,
        gt=0.0,
        description="every input is first divided by this, e.g. 255 for bytes",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"data.source": NUMBERS},
        limit=inf,
    )
    normalize: Literal["none", "standard"] = setting(
        "standard",
        description="standard: subtract the mean and divide by the standard deviation of the training data",
        effect=Effect.INPUTS,
        privacy=SafeValues(
            ("none",),
            f"{_STATISTICS}; set data.normalize=none, and data.scale to a number that is public",
            lambda job: job.has_task or job.reads_text or job.data.source == "functions",
        ),
    )
    normalize_per: Literal["feature", "sample_shape"] = setting(
        "sample_shape",
        description="one mean and deviation per feature (column of a table; channel of an image, which is the "
        "first of three axes), or one for each position of a sample",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"data.source": NUMBERS, "data.normalize": ("standard",)},
    )
    normalize_targets: Literal["auto", "none", "standard"] = setting(
        "auto",
        description="standard: learn values relative to their mean, in units of their standard deviation; the "
        "loss is then the fraction of unexplained variance. auto: standard for a regression of a built-in model on "
        "your files; with training.initial_weights, as in their run",
        effect=Effect.DATA,
        privacy=SafeValues(("auto", "none"), f"{_STATISTICS}; omit it"),
    )
    missing: Literal["refuse", "drop", "impute"] = setting(
        "refuse",
        description="missing and non-finite values: refuse the data, drop the sample, or replace them by the mean",
        effect=Effect.DATA,
        privacy=SafeValues(
            ("refuse",),
            "one record would change the imputed means, or the number and the split of the samples; remove or fill "
            "incomplete records in the file, and set data.missing=refuse",
        ),
        traits=Trait.CHANGEABLE | Trait.SAME_PREDICTIONS,  # `PredictionFolder.check` compares it
    )
    missing_marks: Annotated[
        Literal["auto", "everywhere"] | list[str], Words('"auto", "everywhere", or a list such as ["NA", "-999"]')
    ] = setting(
        "auto",
        description="csv, parquet: the cells that are missing values, besides empty ones. auto: NA, None, null, ? and "
        "the like in columns of numbers, and if they are bare among quoted words; everywhere: these also among classes "
        "and categories; a list: its entries in all columns, and no others among classes and categories",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": TABLES},
        max_entries=100,
        traits=Trait.CHANGEABLE,
    )
    unseen_categories: Literal["refuse", "ignore"] = setting(
        "refuse",
        description="evaluate, predict, load_model: a word in data.categories that did not occur in training; ignore: "
        "it is none of the known categories, so its one-hot columns are 0",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": TABLES},
        traits=Trait.CHANGEABLE | Trait.SAME_PREDICTIONS,  # the samples before a refusal had none
    )
    partition: Literal["auto", "batch", "range", "random", "hash", "feature"] = setting(
        "auto",
        description="which samples a rank reads. batch: one block of every batch; range, random, hash: a fixed "
        "part of the data, of which it computes the samples in each batch; auto: batch, but each rank holds an even "
        "sample of a large csv or parquet table; feature: as auto, but ranks that share the layers of an mlp read only "
        "some inputs of each sample",
        effect=Effect.INPUTS,
        privacy=SAFE,
        traits=Trait.SAME_SURVEY,
    )
    shuffle: bool = setting(
        True,
        description="use a new order of the samples in each epoch, the same at every world size",
        effect=Effect.INPUTS,
        privacy=SafeValues((True,), "batches must be drawn at random; omit it"),
        traits=Trait.ANY_TASK,
    )
    drop_last: bool = setting(
        False,
        description="leave out the last training batch of an epoch if it is not full; validation has all samples",
        effect=Effect.INPUTS,
        privacy=SafeValues((False,), "all batches are drawn alike, with random sizes; omit it"),
        traits=Trait.ANY_TASK | Trait.SAME_SURVEY,
    )
    order: Literal["auto", "sorted", "chunks"] = setting(
        "auto",
        description="how more than 1,048,576 samples are shuffled and held out. auto: by keyed bijections, in constant "
        "memory; sorted: like fewer, with 30 bytes for each sample on every rank. chunks, for any number of samples "
        "in hdf5, parquet, npy or fields: held out as with auto, but shuffled so that an epoch reads each chunk or row "
        "group once. A continued run keeps its order",
        effect=Effect.INPUTS,
        privacy=SafeValues(("auto", "sorted"), "each sample must be drawn independently of its chunk; omit it"),
        traits=Trait.ANY_TASK,
    )
    shuffle_bytes: int = setting(
        2**30,
        ge=1,
        description="data.order=chunks: the size of the chunks that batches are drawn from, on all ranks together, at "
        "4 bytes for a number. It decides the order, so a continued run may change it only between epochs",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"data.order": ("chunks",)},
        limit=10**15,
        traits=Trait.FIELDS,
    )
    chunk_order: Literal["rounds", "lanes"] = setting(
        "rounds",
        description="data.order=chunks: rounds mixes as many chunks as data.shuffle_bytes holds; lanes, which early "
        "runs keep, mixes 64 or one for each sample of a batch",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"data.order": ("chunks",)},
        traits=Trait.FIELDS | Trait.SAME_SURVEY,
    )
    changed: Literal["refuse", "accept"] = setting(
        "refuse",
        description="what to do if a resumed job, script or sweep finds other data than before, or if arrays have "
        "other coordinates or units than in training; accept: go on, if a job's samples keep their number and shape",
        effect=Effect.DATA,
        privacy=SAFE,
        traits=Trait.ANY_TASK
        | Trait.ONE_START
        | Trait.SAME_SURVEY
        | Trait.CHANGEABLE
        | Trait.SAME_PREDICTIONS
        | Trait.SCRIPTS,
    )
    other_regions: Literal["refuse", "accept"] = setting(
        "refuse",
        description="hdf5, npy: arrays with other coordinates than in training, but the same shape and units; like "
        "data.changed, it holds for one start",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"data.source": ARRAYS},
        traits=Trait.ONE_START,
    )
    prefetch: int = setting(
        2,
        ge=0,
        description="batches prepared in the background; 0: none",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=ANY,
        traits=Trait.ANY_TASK,
    )
    workers: int = setting(
        0,
        ge=0,
        le=1024,
        description="threads of each rank that read, decode and prepare samples; for tasks, processes; 0: none",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.ANY_TASK,
    )
    decoded_copy: Literal["auto", "memory", "disk", "none"] = setting(
        "auto",
        description="where each node keeps the chunks and images that its ranks have decoded. disk: in $TMPDIR; "
        "auto: in memory if they take at most half of what is free, or else on a local disk. With auto and memory, "
        "it also keeps prepared samples of more than 256 MiB if they fit",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"data.source": (*ARRAYS, *TABLES, "idx", "cifar", "images", "burgers", *FIELDS)},
        traits=Trait.TUNING | Trait.FIELDS,
    )
    retries: int = setting(
        7,
        ge=0,
        le=10_000,
        description="data at a URL: retries of a request after transient errors, with waits that double from 0.25 s "
        "to 60 s; after the last one the job saves, and exits with code 75",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    timeout_seconds: float = setting(
        30.0,
        gt=0.0,
        le=86_400.0,
        description="http, https, webhdfs: silence of the server after which a request fails",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    grid: Annotated[list[Width], AfterValidator(_two), Words("two whole numbers, at least 1")] = setting(
        [128, 128],
        description="burgers: rows and columns of a field",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": ("burgers",)},
        limit=10**6,
        max_entries=2,
        traits=Trait.SIZE,
    )
    context: int = setting(
        64,
        ge=1,
        description="text: bytes in a sample; functions: maximum number of nodes of a tree",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"data.source": TOKENS},
        limit=10**8,
        traits=Trait.SIZE,
    )
    text: str = setting(
        "",
        description="task.kind: the field with the text, the chat or the prompt; empty: 'text', 'messages', 'prompt', "
        "or those of ShareGPT or Alpaca",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": TEXT_TASKS, "data.source": (*TABLES, "jsonl", "conll")},
        traits=Trait.CHANGEABLE | Trait.OTHER_OUTPUTS,
    )
    max_tokens: int = setting(
        0,
        ge=0,
        le=10**8,
        description="task.kind: tokens in a sample at most; 0: what the model takes, up to 1,024",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": TEXT_TASKS},
        traits=Trait.CHANGEABLE | Trait.OTHER_OUTPUTS,
    )
    packing: Literal["auto", True, False, "apart"] = setting(
        "auto",
        description="causal_lm: join the texts, and cut them into samples of data.max_tokens; false: each record or "
        "line is a sample; apart: a sample has whole records, which do not see each other; auto: true for plain text",
        effect=Effect.DATA,
        privacy=SafeValues(
            (False,),
            f"{_JOINED}; set data.packing=false, which makes each record or line a sample",
            lambda job: job.task.kind != "causal_lm" or (job.data.packing == "auto" and job.data.source != "text"),
        ),
        used_with={"task.kind": ("causal_lm",)},
        traits=Trait.CHANGEABLE,
    )
    mix: Annotated[
        dict[DataPath, Annotated[float, Field(gt=0.0)]],
        Words('a table of paths and numbers above 0, e.g. {"chats.jsonl" = 3, "books" = 1}'),
    ] = setting(
        {},
        description="task.kind: corpora in place of data.path, each with its weight among the samples",
        effect=Effect.DATA,
        privacy=SafeValues(({},), "it repeats records, which would be less protected; give one corpus as data.path"),
        used_with={"task.kind": ("causal_lm", "masked_lm", "seq2seq")},
        limit=inf,
        max_entries=10_000,
        traits=Trait.SAME_SURVEY,
    )
    earlier_readers: list[Literal["files", "listing", "netcdf", "reading", "records", "unchecked"]] = setting(
        [],
        description="the earlier ways of reading with which a stored run began, and on whose inputs its model depends",
        effect=Effect.DATA,
        privacy=SAFE,
        max_entries=6,
        traits=Trait.FACT | Trait.ANY_TASK,
    )
    chat_template: str = setting(
        "",
        description="causal_lm: a Jinja template for chats; empty: that of the tokenizer",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("causal_lm",), "data.source": ("jsonl", *TABLES)},
    )
    cache_dir: FilePath = setting(
        "",
        description="task.kind: a folder for tokenised texts that all nodes see; empty: hpctrain in HF_HOME",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"task.kind": TEXT_TASKS},
    )
    text_pair: str = setting(
        "",
        description="text_classification: the field with the second text of a pair",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("text_classification",)},
    )
    mask_fraction: float = setting(
        0.15,
        gt=0.0,
        le=1.0,
        description="masked_lm: the fraction of tokens to predict",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("masked_lm",)},
    )
    augment: Literal["crop_flip", "crop", "flip", "none"] = setting(
        "none",
        description="image_classification: random changes of training images; flip: left and right",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"task.kind": ("image_classification",)},
    )
    shrink_to: int = setting(
        0,
        ge=0,
        le=2**14,
        description="image_classification: the shorter side in pixels to which larger training images are shrunk "
        "before data.augment, for speed and a smaller decoded copy; 0: none are",
        effect=Effect.INPUTS,
        privacy=SAFE,
        used_with={"task.kind": ("image_classification",)},
    )
    image_size: int = setting(
        0,
        ge=0,
        le=2**14,
        description="image_classification: side of the model's input in pixels; 0: as pretrained",
        effect=Effect.DATA,
        privacy=SAFE,
        used_with={"task.kind": ("image_classification",)},
    )

    @model_serializer(mode="wrap")
    def _without_empty_fact(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        values: dict[str, Any] = serialize(self)
        if not self.earlier_readers:
            values.pop("earlier_readers", None)
        return values

    @property
    def legacy_files(self) -> bool | Literal["listing"]:
        """Whether images lose their transparency, and fewer files are listed; "listing": only the latter."""
        if "files" in self.earlier_readers:
            return True
        return "listing" if "listing" in self.earlier_readers else False

    @property
    def legacy_netcdf(self) -> bool:
        """Whether valid ranges and default fill values mark no missing values."""
        return "netcdf" in self.earlier_readers

    @property
    def legacy_reading(self) -> bool:
        """Whether folders such as cat/_rejected are read; docs/reference/formats.md lists the further rules."""
        return "reading" in self.earlier_readers

    @property
    def legacy_records(self) -> bool:
        """Whether a tuning task skips linked folders, and makes its tokens by the earlier rules."""
        return "records" in self.earlier_readers

    @property
    def is_unchecked(self) -> bool:
        """Whether ids, totals and the like are accepted, and images have 8 bits. Each earlier reader implies it."""
        return bool(self.earlier_readers)

    @classmethod
    def keys_outside_survey(cls) -> set[str]:
        """The settings that change nothing that a survey of the data finds; see `data/survey_record.py`."""
        facts = {key: declared_facts(f"data.{key}", field) for key, field in cls.model_fields.items()}
        return {key for key in facts if facts[key].effect is Effect.NOTHING or Trait.SAME_SURVEY in facts[key].traits}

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
