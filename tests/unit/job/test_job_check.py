from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from hpctrain.errors import SettingsError
from hpctrain.job.load import load_job
from hpctrain.job.settings import Optimizer
from hpctrain.job.unused import notes_on_unused


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory of every test here, with one file in it."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "there.csv").touch()
    return tmp_path


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("data.source=csv", 'data.source is "csv", but data.path is not set'),
        ("data.source=csv data.path=no.csv", 'data.path is "no.csv", but there is no such file or folder (in {cwd})'),
        (
            "data.source=csv data.path=there.csv data.test_path=no",
            'data.test_path is "no", but there is no such file or folder (in {cwd})',
        ),
        ("data.path=there.csv", 'data.source "digits" reads no files: set data.source, e.g. to "csv"'),
        ("data.path=x.npz", 'set data.source, e.g. to "npy"'),
        (
            "data.target=y",
            "data.target only works with data.source=csv or parquet or npy or hdf5 or cifar or jsonl or conll or "
            "fields or ocean, but",
        ),
        (
            "data.features=['a']",
            "data.features only works with data.source=csv or parquet or npy or hdf5 or fields or ocean, but",
        ),
        (
            "data.source=stdlib data.path=x model.kind=transformer",
            'data.source "stdlib" reads no files: set data.source, e.g. to "text"',
        ),
        ("data.source=stdlib model.kind=transformer data.target=y", "data.target only works with data.source=csv or"),
        (
            "data.source=text data.path=there.csv",
            'model.kind is "cnn", but data.source "text" is text: use model.kind "transformer"',
        ),
        ("data.source=stdlib model.kind=mlp", 'data.source "stdlib" is text: use model.kind "transformer"'),
        ("model.kind=autoencoder training.loss=mse", "reconstructs its inputs, but training.loss is"),
        ("model.kind=autoencoder model.hidden=[]", "needs a layer that is narrower than its inputs"),
        ("model.kind=autoencoder data.normalize_targets=standard", "this job predicts no values: omit it"),
        (
            "data.source=burgers model.kind=unet model.dropout=0.1",
            "model.dropout only works with model.kind=mlp or cnn or",
        ),
        ("model.noise=0.1", "only works with model.kind=autoencoder, but model.kind is cnn; model.dropout"),
        ("data.source=stdlib model.kind=lstm training.loss=reconstruction", "predicts the next byte"),
        (
            "data.source=stdlib model.kind=transformer model.experts=2 parallel.tensor=2",
            "model.experts=2 and parallel.tensor=2 cannot be combined: experts are not divided",
        ),
        (
            "parallel.experts=2",
            "parallel.experts=2 and model.experts=1 cannot be combined: this needs a built-in transformer",
        ),
        (
            "data.source=stdlib model.kind=transformer model.experts=2 parallel.experts=2 parallel.balance=measured",
            "ranks wait for each other in each layer",
        ),
        ("model.kind=gan training.loss=mse", 'model.kind "gan" has its own loss'),
        ("model.kind=gan parallel.pipeline=2", "the three models of a gan are computed as one layer"),
        ("model.kind=gan parallel.shard=parameters", "omit parallel.shard"),
        ("model.kind=tree_lstm", 'model.kind "tree_lstm" and data.source "functions" belong together'),
        ("data.source=functions", 'model.kind is "cnn", but data.source is "functions"'),
        ("model.experts=4", "model.experts only works with model.kind=transformer, but model.kind is cnn"),
        ("model.kind=lstm model.hidden=[]", "an lstm needs at least one layer: give its width"),
        (
            "model.kind=transformer",
            'model.kind "transformer" reads text, but data.source is "digits": use data.source "text" or "stdlib"',
        ),
        (
            "data.source=stdlib model.kind=transformer model.heads=3",
            "model.width is 128, which is no multiple of model.heads=3: use 126 or 129",
        ),
        ("data.source=stdlib model.kind=transformer model.heads=3 model.width=2", "model.heads=3: use 3"),
        ("data.source=stdlib model.kind=transformer model.kv_heads=3", "model.kv_heads=3: use model.kv_heads=2"),
        (
            "data.partition=feature parallel.tensor=2",
            "data.partition=feature and model.kind=cnn and parallel.tensor=2 cannot be combined: ",
        ),
        ("model.kind=mlp data.partition=feature", "use model.kind=mlp with parallel.tensor=2 or more"),
        ("parallel.split_block_inputs=true training.checkpoint_activations=true", "use parallel.tensor=2 or more"),
        ("parallel.split_block_inputs=true parallel.tensor=2", "use training.checkpoint_activations=true"),
        (
            "parallel.split_block_inputs=true parallel.tensor=2 training.checkpoint_activations=true "
            "training.compile=true",
            "a compiled block stores its whole inputs",
        ),
        ("parallel.tensor_communication=central", "central communication needs several ranks"),
        ("model.kv_heads=2", "only works with model.kind=transformer, but model.kind is cnn: change that, or omit it"),
        (
            "data.source=stdlib model.kind=transformer training.loss=mse",
            'a model of text predicts the next byte: use "cross_entropy"',
        ),
        ("model.options.width=3", "model.options are passed to model.factory, which is not set"),
        ("model.channels=[]", "model.channels is [], but a cnn needs a convolution"),
        (
            "run.device=cuda model.engine=numpy",
            'model.engine "numpy" computes on the CPU: use engine "cupy" or "torch"',
        ),
        ("run.device=cpu model.engine=cupy", 'model.engine "cupy" computes on a GPU: use engine "numpy" or "torch"'),
        ("training.cuda_graph=true", "this release cannot replay steps, because no real GPU has confirmed"),
        ("run.resume=atuo", 'must be "no", "auto" or the path of a checkpoint (did you mean "auto"?)'),
        ("run.stage_keep=true", "run.stage_keep only works with run.stage=node, but run.stage is none"),
        ("run.stage_dir=/scratch", "run.stage_dir only works with run.stage=node, but run.stage is none"),
        ("run.resume=runs/gone", 'must be "no", "auto" or the path of a checkpoint (there is none in {cwd})'),
    ],
)
def test_impossible_combinations(overrides: str, message: str, folder: Path) -> None:
    with pytest.raises(SettingsError) as refused:
        load_job(None, overrides.split())
    assert message.format(cwd=folder) in str(refused.value)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    "overrides",
    [
        "data.source=csv data.path=there.csv data.target=y data.features=['a']",
        "data.source=text data.path=there.csv model.factory=a:b",
        "data.source=text data.path=there.csv model.kind=transformer",
        "data.source=stdlib model.kind=transformer model.width=96 model.heads=3 model.engine=numpy",
        "data.source=stdlib model.kind=lstm",
        "model.kind=rnn",
        "model.kind=autoencoder model.noise=0.3",
        "data.source=burgers model.kind=unet",
        "data.source=stdlib model.kind=lstm model.width=32",
        "data.source=cifar data.path=there.csv data.target=coarse",
        "model.kind=mlp training.loss=reconstruction",
        "data.source=stdlib model.factory=a:b",
        "model.engine=cupy run.device=cuda",
        "model.factory=a.b:c model.options={width=3}",
        "model.kind=mlp model.channels=[]",
        "model.hidden=[]",
        "run.resume=there.csv",
        "run.stage=node run.stage_dir=/scratch run.stage_keep=true",
        "run.resume=auto",
    ],
)
def test_possible_combinations(overrides: str) -> None:
    """Each setting arrives as it was given."""
    job = load_job(None, overrides.split()).model_dump(mode="json")
    for override in overrides.split():
        section, key, text = re.split("[.=]", override, maxsplit=2)
        found = job[section][key]
        assert found == (text if isinstance(found, str) else tomllib.loads(f"value = {text}")["value"]), override


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("data.source=stdlib model.kind=lstm model.layers=2", "model.layers only works with model.kind=transformer"),
        (
            "model.kind=lstm model.width=32",
            "model.width only works with data.source=text or stdlib or functions, but data.source is digits",
        ),
        ("model.kind=mlp model.norm=image", "model.norm only works with model.kind=cnn or unet, but model.kind is mlp"),
        ("model.tied=true", "model.tied only works with model.kind=transformer, but model.kind is cnn"),
        (
            "data.source=stdlib model.kind=transformer model.capacity=2.0",
            "only works with model.experts=2 or more, but model.experts is 1",
        ),
        (
            "parallel.num_servers=2",
            "only works with parallel.strategy=parameter_server, but parallel.strategy is all_reduce",
        ),
        ("parallel.strategy=parameter_server parallel.max_staleness=2", "only works with parallel.consistency=bounded"),
    ],
)
def test_settings_that_would_do_nothing(overrides: str, message: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(message)):
        load_job(None, overrides.split())


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (
            "optimizer.name=sgd optimizer.momentum=0.9",
            "only works with optimizer.name=momentum or nesterov or muon, but optimizer.name is sgd",
        ),
        (
            "schedule.gamma=0.5",
            "schedule.gamma only works with schedule.name=step or plateau, but schedule.name is cosine",
        ),
        ("schedule.name=constant schedule.final_factor=0.1", "only works with schedule.name=linear or cosine"),
        (
            "training.micro_batches=4",
            "with training.reproducible=true, but training.reproducible is false; training.acc",
        ),
        ("model.factory=a:b model.hidden=[8]", "not with model.factory, which gets model.options"),
        ("comm.verify_action=resync", "only works with comm.verify_every=1 or more, but comm.verify_every is 0"),
        ("data.source=stdlib model.kind=transformer data.scale=2", "data.scale only works with data.source=csv"),
        ("model.kind=mlp model.channels=[8]", "model.channels only works with model.kind=cnn or unet"),
    ],
)
def test_settings_without_effect_that_a_release_accepted_get_a_note(overrides: str, message: str) -> None:
    (note,) = notes_on_unused(load_job(None, overrides.split()))
    assert message in note
    assert note.endswith("it has no effect")


def test_what_a_file_says_of_a_kind_goes_with_it(folder: Path) -> None:
    """Nobody who asks for another kind has to take back what the file says of the first."""
    text = "[model]\nkind = 'cnn'\nnorm = 'image'\n[optimizer]\nname = 'adamw'\nbeta2 = 0.99\n[schedule]\ngamma = 0.5\n"
    (folder / "job.toml").write_text(f"{text}name = 'step'\n")
    job = load_job("job.toml", ["model.kind=mlp", "optimizer.name=sgd", "schedule.name=constant"])
    assert (job.model.norm, job.optimizer.beta2, job.schedule.gamma) == ("none", 0.999, 0.1)
    (folder / "job.toml").write_text("[model]\nkind = 'mlp'\nnorm = 'image'\n")
    with pytest.raises(SettingsError, match=r"job.toml, line 3: model.norm only works with .*, but model.kind is mlp"):
        load_job("job.toml")


def test_settings_at_their_defaults_are_never_refused_but_told() -> None:
    job = load_job(None, ["optimizer.name=sgd", "optimizer.alpha=0.99"])
    assert notes_on_unused(job) == (
        "optimizer.alpha only works with optimizer.name=rmsprop, but optimizer.name is sgd: it has no effect",
    )
    every_key = [f"optimizer.{key}={value}".lower() for key, value in Optimizer()]
    assert notes_on_unused(load_job(None, every_key)) == ()
    assert notes_on_unused(load_job()) == ()


def test_an_override_counts_where_the_file_says_the_same_otherwise(folder: Path) -> None:
    (folder / "job.toml").write_text("[training]\nmax_steps = 600\nbatch_per_rank = 8\n[model]\nfactory = 'a:b'\n")
    job = load_job("job.toml", ["training.epochs=2", "training.batch_size=16", "model.kind=mlp"])
    assert (job.training.max_steps, job.training.batch_per_rank, job.model.factory) == (0, 0, "")
    assert load_job("job.toml", ["training.epochs=2", "training.max_steps=9"]).training.max_steps == 9
    assert load_job("job.toml").training.max_steps == 600
