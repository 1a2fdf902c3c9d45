"""One rank of `finetune`, which starts it through mpirun."""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import threading
import time
from functools import partialmethod
from pathlib import Path
from typing import Any

import numpy as np
import torch

WARM_UP, RATE = 2, 5e-5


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
    for name in ("--batch", "--tokens", "--steps"):
        parser.add_argument(name, type=int, required=True)
    asked = parser.parse_args()
    meter = Meter(asked.steps)
    loss = (with_hpctrain if asked.contender == "hpctrain" else with_trainer)(asked, meter)
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    found = {"seconds": max(comm.allgather(meter.seconds())), "bytes": comm.allreduce(meter.peak), "loss": loss}
    if comm.rank == 0:
        (asked.folder / "measured.json").write_text(json.dumps(found))
        shutil.rmtree(asked.folder / "run", ignore_errors=True)


def with_hpctrain(asked: argparse.Namespace, meter: Meter) -> float:
    """The job, with a callback. Returns the mean loss of the first steps."""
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
            losses.append(metrics["loss"])

    class Timed(CausalLM):
        def callbacks(self) -> list[hpctrain.Callback]:
            return [Timing()]

    group = hpctrain.init()
    settings = (
        *("task.kind=causal_lm", f"model.pretrained={asked.model}", f"run.dir={asked.folder / 'run'}"),
        *("data.source=stdlib", "data.shuffle=false", "data.test_fraction=0", f"data.max_tokens={asked.tokens}"),
        *(f"training.batch_per_rank={asked.batch}", f"training.max_steps={meter.total}", "training.clip_norm=1"),
        *("optimizer.name=adamw", f"optimizer.lr={RATE}", "optimizer.weight_decay=0"),
        *("run.progress=none", "run.log_every=1", "run.curves=false", "checkpoint.automatic=false"),
    )
    world, loaded = joined_world(), load_continued(None, settings, group.size)
    task = Timed(loaded.job.data, loaded.job.model, world.ranks)
    run_job(run_of(loaded.job, world), loaded, task=task)
    rows, _ = task.datasets()
    if group.rank == 0:
        np.save(asked.folder / "rows.npy", [rows[row].numpy() for row in range(meter.total * asked.batch * group.size)])
    return float(np.mean(losses[:WARM_UP]))


def with_trainer(asked: argparse.Namespace, meter: Meter) -> float:
    """The same batches. Returns the mean loss of the first steps."""
    import transformers
    from mpi4py import MPI

    from benchmarks.harness.contenders import gloo

    class Timing(transformers.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            meter.step()

    comm, ddp = MPI.COMM_WORLD, torch.nn.parallel.DistributedDataParallel
    os.environ.update(
        RANK=f"{comm.rank}", LOCAL_RANK=f"{comm.rank}", WORLD_SIZE=f"{comm.size}", MASTER_ADDR="127.0.0.1"
    )
    changes, options = {}, {}
    if asked.contender == "trainer":
        changes = {"attn_pdrop": 0.0, "activation_function": "gelu_pytorch_tanh", "use_cache": False}
        options = {"optim": "adamw_torch_fused", "ddp_find_unused_parameters": False, "ddp_broadcast_buffers": False}
        ddp.__init__ = partialmethod(ddp.__init__, gradient_as_bucket_view=True)  # Trainer has no argument for it
    transformers.logging.disable_progress_bar()
    with gloo():
        arguments = transformers.TrainingArguments(
            str(asked.folder / "run"),
            per_device_train_batch_size=asked.batch,
            max_steps=meter.total,
            learning_rate=RATE,
            lr_scheduler_type="constant",
            train_sampling_strategy="sequential",
            logging_steps=WARM_UP,
            save_strategy="no",
            use_cpu=True,
            ddp_backend="gloo",
            disable_tqdm=True,
            report_to=[],
            **options,
        )
        torch.set_num_threads(1)
        model = transformers.AutoModelForCausalLM.from_pretrained(asked.model, dtype=torch.float32, **changes)
        for parameter in model.parameters():  # those in the mapped file are not aligned, which slows products down
            parameter.data = parameter.data.clone()
        tokens = torch.from_numpy(np.load(asked.folder / "rows.npy"))
        labels = tokens.index_fill(1, torch.tensor([0]), -100)  # else Trainer would count the first token too
        rows = [{"input_ids": row, "labels": targets} for row, targets in zip(tokens, labels, strict=True)]
        meter.start(model)
        trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Timing()])
        trainer.train()
        if comm.size > 1 and not isinstance(trainer.model_wrapped, ddp):
            raise SystemExit("Trainer has not used DistributedDataParallel")
    return float(trainer.state.log_history[0]["loss"])


if __name__ == "__main__":
    main()
