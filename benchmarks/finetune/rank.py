"""One rank of `finetune`, which starts it through mpirun."""

from __future__ import annotations

import argparse
import gc
import json
import os
import re
import shutil
import threading
import time
from functools import partialmethod
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.finetune.chats import TEMPLATE, balanced, write_chats
from benchmarks.harness.products import use_faster_products

WARM_UP, RATE = 2, 5e-5
TRL_CHUNK = 1024  # words of the vocabulary: the logits of so many stay in the cache


class Meter:
    """Times the steps after the first ones, and watches the memory in the last."""

    def __init__(self, steps: int) -> None:
        self.total = WARM_UP + steps + 1
        self.ends: list[float] = []
        self.peak = 0
        self._dropouts: dict[torch.nn.Dropout, float] = {}

    def start(self, model: torch.nn.Module) -> None:
        """The first steps have no dropout, so that their losses can be compared."""
        self._dropouts = {layer: layer.p for layer in model.modules() if isinstance(layer, torch.nn.Dropout)}
        for layer in self._dropouts:
            layer.p = 0.0

    def step(self) -> None:
        """After each."""
        self.ends.append(time.perf_counter())
        for layer, fraction in self._dropouts.items() if len(self.ends) == WARM_UP else ():
            layer.p = fraction
        if len(self.ends) == self.total - 1:
            threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        while len(self.ends) < self.total:
            sizes = re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", Path("/proc/self/smaps_rollup").read_text())
            self.peak = max(self.peak, 1024 * sum(map(int, sizes)))
            time.sleep(0.02)

    def seconds(self) -> float:
        """Of one step."""
        return float(np.diff(self.ends[WARM_UP - 1 : -1]).mean())


def main() -> None:
    """Train, and write measured.json into the folder."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("contender")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", required=True)
    for name in ("--batch", "--median", "--steps"):
        parser.add_argument(name, type=int, required=True)
    asked = parser.parse_args()
    meter = Meter(asked.steps)
    losses = (with_hpctrain if asked.contender == "hpctrain" else with_peer)(asked, meter)
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    found = {"seconds": max(comm.allgather(meter.seconds())), "bytes": comm.allreduce(meter.peak), "losses": losses}
    if comm.rank == 0:
        (asked.folder / "measured.json").write_text(json.dumps(found))
        shutil.rmtree(asked.folder / "run", ignore_errors=True)


def with_hpctrain(asked: argparse.Namespace, meter: Meter) -> list[float]:
    """The job, with a callback. Leaves its tokens in rows.json, and returns the losses of the first steps."""
    import hpctrain
    from hpctrain.launch.world import joined_world
    from hpctrain.pretrained.torch_causal_lm import CausalLM
    from hpctrain.run.start.load import load_continued
    from hpctrain.train.run import run_job, run_of

    losses = []

    class Timing(hpctrain.Callback):
        def on_start(self, run: Any, model: Any) -> None:
            meter.start(model)

        def on_step(self, run: Any, model: Any, metrics: Any) -> None:
            meter.step()
            losses.append(float(metrics["loss"]))

    class Timed(CausalLM):
        def callbacks(self) -> list[hpctrain.Callback]:
            return [Timing()]

    group = hpctrain.init()
    world = joined_world()
    chats = asked.folder / "chats.jsonl"
    world.ranks.once(lambda: write_chats(chats, meter.total, asked.batch * group.size, asked.median))
    settings = (
        *("task.kind=causal_lm", f"model.pretrained={asked.model}", f"run.dir={asked.folder / 'run'}"),
        *("data.source=jsonl", f"data.path={chats}", f"data.chat_template={json.dumps(TEMPLATE)}"),
        *("data.shuffle=false", "data.test_fraction=0"),
        *(f"training.batch_per_rank={asked.batch}", f"training.max_steps={meter.total}", "training.clip_norm=1"),
        *("optimizer.name=adamw", f"optimizer.lr={RATE}", "optimizer.weight_decay=0"),
        *("run.progress=none", "run.log_every=1", "run.curves=false", "checkpoint.automatic=false"),
    )
    loaded = load_continued(None, settings, group.size)
    task = Timed(loaded.job.data, loaded.job.model, world.ranks, saved={}, is_resumed=False)
    run_job(run_of(loaded.job, world), loaded, task=task)
    samples, _ = task.datasets()
    if group.rank == 0:
        rows = [as_row(samples[number]) for number in range(len(samples))]
        (asked.folder / "rows.json").write_text(json.dumps(rows))
    return losses[:WARM_UP]


def as_row(sample: torch.Tensor) -> dict[str, list[int]]:
    """A sample of the job, which has ~token for one that is not learned, as transformers takes it."""
    is_given = sample < 0
    tokens = torch.where(is_given, ~sample, sample)
    return {"input_ids": tokens.tolist(), "labels": tokens.masked_fill(is_given, -100).tolist()}


def with_peer(asked: argparse.Namespace, meter: Meter) -> list[float]:
    """The same batches. Returns the losses of the first steps."""
    import transformers
    from mpi4py import MPI

    from benchmarks.harness.contenders import gloo

    class Timing(transformers.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            meter.step()

    comm = MPI.COMM_WORLD
    os.environ.update(
        RANK=f"{comm.rank}", LOCAL_RANK=f"{comm.rank}", WORLD_SIZE=f"{comm.size}", MASTER_ADDR="127.0.0.1"
    )
    transformers.logging.disable_progress_bar()
    tokenizer = transformers.AutoTokenizer.from_pretrained(asked.model)
    tokenizer.pad_token = tokenizer.eos_token
    rows = json.loads((asked.folder / "rows.json").read_text())
    if asked.contender != "trainer":
        rows = balanced(rows, comm.size, asked.batch)
    options = {
        "output_dir": str(asked.folder / "run"),
        "per_device_train_batch_size": asked.batch,
        "max_steps": meter.total,
        "learning_rate": RATE,
        "lr_scheduler_type": "constant",
        "train_sampling_strategy": "sequential",
        "logging_steps": 1,
        "save_strategy": "no",
        "use_cpu": True,
        "ddp_backend": "gloo",
        "disable_tqdm": True,
        "report_to": [],
    }
    with gloo():
        make_trainer = default_trainer if asked.contender == "trainer" else trl_trainer
        trainer = make_trainer(asked, tokenizer, rows, options)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.add_callback(Timing())
        torch.set_num_threads(1)
        if asked.contender != "trainer":
            use_faster_products(trainer.model)
        meter.start(trainer.model)
        trainer.train()
        if comm.size > 1 and not isinstance(trainer.model_wrapped, torch.nn.parallel.DistributedDataParallel):
            raise SystemExit(f"{asked.contender} has not used DistributedDataParallel")
        losses = [float(entry["loss"]) for entry in trainer.state.log_history[:WARM_UP]]
        del trainer  # if DDP outlives the process group, its end may wait for Gloo's threads forever
        gc.collect()
    return losses


def default_trainer(asked: argparse.Namespace, tokenizer: Any, rows: list[Any], options: dict[str, Any]) -> Any:
    """The Trainer of transformers, which pads to the longest chat of a rank."""
    from transformers import DataCollatorForSeq2Seq, Trainer, TrainingArguments

    return Trainer(load_model(asked.model), TrainingArguments(**options), DataCollatorForSeq2Seq(tokenizer), rows)


def trl_trainer(asked: argparse.Namespace, tokenizer: Any, rows: list[Any], options: dict[str, Any]) -> Any:
    """The SFTTrainer of TRL. Packing is off: it would change the batches, and has no less padding."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    ddp = torch.nn.parallel.DistributedDataParallel
    ddp.__init__ = partialmethod(ddp.__init__, gradient_as_bucket_view=True)  # Trainer has no argument for it
    if asked.contender != "trl_unpatched":
        # In this module the name only decides whether the head skips the tokens that are not learned.
        patch("trl.trainer.utils._use_triton", return_value=True).start()
        patch("trl.trainer.utils._CHUNKED_LOGPROB_CHUNK_SIZE", TRL_CHUNK).start()
    arguments = SFTConfig(
        **options,
        padding_free=asked.contender != "trl_padded",
        max_length=None,
        dataset_kwargs={"skip_prepare_dataset": True},
        activation_checkpointing=False,
        bf16=False,
        optim="adamw_torch_fused",
        ddp_find_unused_parameters=False,
        ddp_broadcast_buffers=False,
    )
    model = load_model(asked.model, attn_pdrop=0.0, activation_function="gelu_pytorch_tanh", use_cache=False)
    return SFTTrainer(model, arguments, train_dataset=Dataset.from_list(rows), processing_class=tokenizer)


def load_model(name: str, **changes: Any) -> Any:
    """The model in float32, with these changes to its configuration."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, **changes)
    for parameter in model.parameters():  # those in the mapped file are not aligned, which slows products down
        parameter.data = parameter.data.clone()
    return model


if __name__ == "__main__":
    main()
