"""The frozen base of LoRA is in no checkpoint and has no float32 copy, and every reader still gives the whole model."""

import gc
import json
import re
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.result_tasks import command
from support.tiny_pretrained import save_model, texts, write_jsonl

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.errors import InputError, ModelError, SettingsError
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.run.saving.model_state import ModelState
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

pytestmark = pytest.mark.slow

COMMON = ("task.kind=causal_lm", "data.test_fraction=0.2", "run.curves=false", "run.progress=none", "run.resume=auto")
REPLICAS = ("parallel.shard=none", "parallel.tensor=1", "parallel.pipeline=1")
MIXED = "training.precision=bf16_mixed"


class Project:
    def __init__(self, world, folder, kind="llama", **options):
        self.world, self.folder, self.once = world, folder, world.ranks.once
        self.model = self.once(lambda: save_model(folder / "model", kind, **options))
        self.once(lambda: write_jsonl(folder / "a.jsonl", [{"text": text} for text in texts(20)]))

    def train(self, name, steps, *settings):
        folder, size = self.folder, self.world.group.size
        words = [*COMMON, f"run.dir={folder / name}", f"model.pretrained={self.model}", "model.lora={r=8}"]
        words += [f"data.path={folder / 'a.jsonl'}", f"data.cache_dir={folder / 'cache'}"]
        words += [f"training.max_steps={steps}", *(word for word in settings if size % 2 == 0 or word[-2:] != "=2")]
        loaded = self.once(lambda: load_continued(None, words, size))
        trainer = run_job(run_of(loaded.job, self.world), loaded)
        self.world.comm.idle_barrier()
        return trainer

    def train_whole(self, *arguments):
        """Like releases whose checkpoints hold the base."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("hpctrain.pretrained.torch_task.hold_constants", lambda *_, **__: {})
            return self.train(*arguments)

    def checkpoint(self, *words):
        return self.once(lambda: checkpoint_command([*map(str, words)]))

    def weights(self, name, *options):
        file = self.folder / "exported.safetensors"
        assert self.checkpoint("export", self.folder / name, file, *options) == 0
        weights = self.world.ranks.each(lambda: load_file(file))
        self.once(file.unlink)
        return weights

    def saved_bytes(self, name):
        newest = max((self.folder / name).glob("checkpoints/step-*"))
        return sum(file.stat().st_size for file in newest.iterdir())


def assert_same(found, expected, atol=0.0):
    torch.testing.assert_close(found, expected, atol=atol, rtol=0)


def tensor_bytes():
    gc.collect()
    tensors = [thing for thing in gc.get_objects() if type(thing) in (torch.Tensor, torch.nn.Parameter)]
    storages = [tensor.untyped_storage() for tensor in tensors if tensor.is_cpu and not tensor.is_sparse]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("gpt2", [MIXED, "training.ema=0.5", "run.forecast=true"]),
        ("gpt2", [MIXED, "parallel.pipeline=2"]),
        ("llama", [MIXED, "parallel.tensor=2"]),
        ("llama", [MIXED, "parallel.domain=2"]),
        ("llama", ["training.precision=fp16_mixed", "optimizer.name=muon"]),
        ("llama", ["training.dtype=float64", "parallel.strategy=local_sgd"]),
        ("mixtral", [MIXED, "parallel.shard=parameters"]),
    ],
)
def test_a_resumed_run_has_the_bits_of_one_that_saves_its_base(world, folder, kind, settings):
    project = Project(world, folder, kind)
    for steps in (1, 3):
        project.train_whole("whole", steps, *settings)
        project.train("run", steps, *settings)
    assert_same(project.weights("run"), project.weights("whole"))
    for file in folder.glob("run/checkpoints/*/*.safetensors"):
        frozen = [name for name in load_file(file) if ".lora_" not in name]
        assert not [name for name in frozen if any(word in name for word in ("experts", "head", "wte"))]
    assert project.saved_bytes("run") < project.saved_bytes("whole")


def test_meshes_branches_and_roll_backs(world, folder):
    project = Project(world, folder, "gpt2")
    project.train_whole("whole", 4, "optimizer.name=sgd")
    for steps, mesh in enumerate(["pipeline=2", "tensor=2", "shard=parameters", "pipeline=2"], 1):
        project.train("run", steps, "optimizer.name=sgd", *REPLICAS, f"parallel.{mesh}")
    for name in ("branch", "run"):
        project.train(name, 4, f"run.resume={folder / 'run/checkpoints/step-00000003'}", *REPLICAS)
    for name in ("branch", "run", "run/set-aside/1"):
        assert_same(project.weights(name), project.weights("whole"), atol=1e-7)


@pytest.mark.parametrize("shard", ["none", "parameters"])
def test_memory_checkpoints_and_snapshots_are_small(world, folder, shard):
    project = Project(world, folder, hidden_size=768, intermediate_size=2048, num_hidden_layers=1)
    before = tensor_bytes()
    trainer = project.train("run", 1, MIXED, f"parallel.shard={shard}", "data.max_tokens=2")
    parameters = [*trainer.engine.module.parameters()]
    adapter_bytes = 4 * sum(weights.numel() for weights in parameters if weights.requires_grad)
    num_frozen = sum(weights.numel() for weights in parameters if not weights.requires_grad)
    assert adapter_bytes / 4 < 0.02 * num_frozen
    assert project.saved_bytes("run") <= 4 * adapter_bytes
    num_shards = world.group.size if shard == "parameters" else 1
    assert (tensor_bytes() - before) / num_frozen < 2 / num_shards + 0.8

    memory = NodeSnapshots(folder / "memory", world.comm, range(world.group.size))
    project.once((folder / "memory").mkdir)
    assert not memory.save(1, trainer.state, trainer.run.tracked.collect(with_generators=False)[1])
    assert sum(file.stat().st_size for file in folder.glob("memory/*")) <= 4 * adapter_bytes
    state = ModelState(trainer.synchronizer)
    assert not state.load(memory.newest(0, pytest.fail)[0], state.layout())


def test_every_reader_refuses_a_lost_base_and_takes_a_moved_one(world, folder):
    project = Project(world, folder, "gpt2")
    module, run, moved = project.train("run", 1).engine.module, folder / "run", folder / "moved"
    expected = project.weights("run")

    def assert_refused(cause):
        for read in (
            lambda: project.train("run", 3),
            lambda: hpctrain.load_model(run),
            lambda: command(world, "evaluate", run),
            lambda: hpctrain.load_weights(module, run),
        ):
            with pytest.raises(InputError, match=cause):
                read()
        out = folder / "out"
        for name, *words in (["show"], ["verify"], ["export", out], ["export", out, "--format=pretrained"]):
            assert project.checkpoint(name, run, *words) == 2
        assert not out.exists()
        assert project.checkpoint("list", run) == 0

    project.once(lambda: project.model.rename(moved))
    assert_refused("is no longer in")
    project.once(lambda: save_model(project.model, "gpt2", initializer_range=0.1))
    assert_refused("has changed: .* has another SHA-256")
    assert command(world, "evaluate", run, f"model.pretrained={moved}", "parallel.shard=parameters") == 0
    project.train("new", 1, f"model.pretrained={moved}", f"training.initial_weights={run}", "optimizer.lr=1e-20")
    assert_same(project.weights("new"), expected, atol=1e-12)
    assert "frozen_base" in project.train("run", 3, f"model.pretrained={moved}").state
    with pytest.raises(ModelError, match="is not the frozen base"):
        project.train("run", 4)


def test_loaded_weights_that_may_differ_from_the_files_are_saved(world, folder):
    project = Project(world, folder, "gpt2")
    project.train_whole("released", 1)
    project.train("run", 1)
    expected = project.weights("run")
    project.once(lambda: save_file(expected, folder / "initial.safetensors"))
    project.model = project.once(lambda: save_model(folder / "other", "gpt2", initializer_range=0.1))
    project.train("released", 3, "optimizer.lr=1e-20", MIXED)
    for name, source in {"of_file": "initial.safetensors", "of_run": "run"}.items():
        project.train(name, 1, f"training.initial_weights={folder / source}", "optimizer.lr=1e-20", MIXED)
    for name in ("released", "of_file", "of_run"):
        assert_same(project.weights(name), expected, atol=1e-12)


def test_a_kept_copy_is_backed_up_and_replaces_the_original(world, folder):
    project, run = Project(world, folder), folder / "run"
    settings = "checkpoint.keep_base=true", f"checkpoint.backup={folder / 'backup'}", "run.private=true"
    project.train_whole("whole", 3)
    project.train("run", 1, *settings)
    assert {file.name for file in run.glob("base-*/*")} == {file.name for file in project.model.iterdir()}
    assert not any(file.stat().st_mode & 0o077 for file in run.glob("base-*/*"))
    world.comm.idle_barrier()
    project.once(lambda: [*map(shutil.rmtree, [project.model, run])])
    project.train("run", 3, *settings)
    assert len([*folder.glob("backup/*/*/base-*")]) == len([*folder.glob("backup/*/*/index.json")])
    world.comm.idle_barrier()
    run = project.once(lambda: run.rename(folder / "moved"))
    assert_same(hpctrain.load_model(run).module.state_dict(), project.weights("whole"))
    assert project.checkpoint("export", run, folder / "tuned", "--format=pretrained") == 0
    assert command(world, "predict", run, "--data", folder / "a.jsonl", "--out", folder / "predicted") == 0


def test_an_encrypted_run(world, folder):
    from hpctrain.key import main

    project, key = Project(world, folder), folder / "key"
    project.once(lambda: main(["new", str(key)]))
    project.train_whole("whole", 3)
    for steps in (1, 3):
        project.train("run", steps, f"checkpoint.key_file={key}")
    assert json.loads((folder / "run/checkpoints/step-00000003/manifest.json").read_text())["format"] == 6
    assert_same(project.weights("run", "--key-file", key), project.weights("whole"))
    with pytest.raises(SettingsError, match="unencrypted"):
        project.train("run", 4, "checkpoint.keep_base=true")


def private_kibibytes(tensor):
    mapping = Path("/proc/self/smaps").read_text().partition(f"{tensor.data_ptr():x}-")[2]
    return int(re.search(r"Anonymous:\s+(\d+)", mapping)[1])


def test_a_node_holds_loaded_frozen_weights_once_and_each_rank_may_use_them(world):
    group = world.group
    model = torch.nn.Sequential(torch.nn.Linear(3000, 3000).requires_grad_(False), torch.nn.Linear(3000, 1))
    weights = model[0].weight.fill_(1 + group.rank)
    optimizer = torch.optim.AdamW(model[1].parameters())
    hpctrain.distribute(model, optimizer, shard="parameters")
    state = synchronizer_of(model, "the test").state
    state.load_full_state(state.of_stage())  # as a resumed run does
    assert group.size == 1 or private_kibibytes(weights) == 0
    weights += group.rank
    world.comm.idle_barrier()
    assert (weights == 1 + group.rank).all()
