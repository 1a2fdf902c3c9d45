"""One contender of `gpu_jobs`, which starts it. It trains without end, and calls `Turns` before each step."""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.gpu_jobs.turns import Turns, save_with_torch
from benchmarks.gpu_jobs.workloads import WORKLOADS, Workload

NO_END = 1_000_000  # steps
OF_JOBS = {"job": [], "job_compiled": ["training.compile=true"], "job_cupy": ["model.engine=cupy"]}


def job(workload: Workload, asked: argparse.Namespace, turns: Turns) -> None:
    from hpctrain.train.__main__ import main
    from hpctrain.train.trainer import Trainer

    name, *more = asked.contender.split("+")
    words = [*workload.job.format(inputs=asked.inputs).split(), *OF_JOBS[name], *more]
    if asked.precision == "bfloat16":
        words.append("training.precision=bf16_mixed")
    if asked.contender == "job":
        turns.facts["plan"] = planned_bytes(words)
    run_step = Trainer._run_step

    def step(trainer: Trainer, batch: Any) -> bool:
        if asked.contender == "job":
            turns.save = trainer._step_end.save
        if trainer.step == 0:
            turns.facts["weights"] = trainer.run.info.num_weights
        turns()
        return run_step(trainer, batch)

    # Waiting for a turn must not make a checkpoint due.
    length = f"training.max_steps={NO_END}", "training.evaluate_every=0", "checkpoint.automatic=false"
    with patch.object(Trainer, "_run_step", step):
        sys.exit(main([*words, *length, f"run.dir={asked.folder}/run", "run.progress=none"]))


def planned_bytes(words: list[str]) -> float:
    """The total of `hpctrain plan` for this GPU."""
    memory = torch.cuda.get_device_properties(0).total_memory / 1e9
    command = [sys.executable, "-m", "hpctrain.plan", *words, "--ranks=1", f"--gpu-memory={memory:.0f}"]
    said = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    print(said)
    number, prefix = re.findall(r"(?:total|peak) +([\d.]+) ([kMG])B", said)[0]
    return float(number) * {"k": 1e3, "M": 1e6, "G": 1e9}[prefix]


def random_samples(workload: Workload, num_batches: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Tokens, or images as bytes, and their targets."""
    shape = workload.shape[0] * num_batches, *workload.shape[1:]
    if workload.is_text:
        return torch.randint(workload.classes, shape), torch.randint(workload.classes, shape)
    return torch.randint(256, shape, dtype=torch.uint8), torch.randint(workload.classes, shape[:1])


def loss_of(model: Any, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    if hasattr(model, "config"):
        return model(input_ids=inputs, labels=inputs).loss
    outputs = model(inputs / 255 if inputs.dtype == torch.uint8 else inputs)
    return cross_entropy(outputs.flatten(0, -2).float(), targets.flatten())


def module_of(workload: Workload, asked: argparse.Namespace, turns: Turns) -> tuple[Any, list[torch.Tensor]]:
    """The model on the GPU, and its trained weights."""
    model = workload.module(asked.inputs).cuda()
    trained = [weights for weights in model.parameters() if weights.requires_grad]
    turns.facts["weights"] = sum(weights.numel() for weights in trained)
    return model, trained


def loop(workload: Workload, asked: argparse.Namespace, turns: Turns) -> None:
    model, trained = module_of(workload, asked, turns)
    on_host = [tensor.pin_memory() for tensor in random_samples(workload, 1)]
    inputs, targets = (tensor.cuda() for tensor in on_host)
    is_graph, compute = asked.contender == "loop_graph", loss_of
    if asked.contender != "loop":
        compute = torch.compile(loss_of)
        if not workload.is_text:
            torch.backends.cudnn.benchmark = True
            model.to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(trained, lr=1e-4, fused=True, capturable=is_graph)
    if asked.contender == "loop":
        turns.save = lambda: save_with_torch((model.state_dict(), optimizer.state_dict()), asked.folder)

    def step() -> None:
        with torch.autocast("cuda", torch.bfloat16, enabled=asked.precision == "bfloat16"):
            loss = compute(model, inputs, targets)
        loss.backward()
        if workload.is_text:  # as these jobs do
            torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()

    if is_graph:
        side = torch.cuda.Stream()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            for _ in range(3):
                step()
        torch.cuda.current_stream().wait_stream(side)
        torch.cuda.reset_peak_memory_stats()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            step()
        turns.facts["peak"] = torch.cuda.max_memory_allocated()  # a replay allocates nothing
        step = graph.replay
    while True:
        turns()
        inputs.copy_(on_host[0], non_blocking=True)
        targets.copy_(on_host[1], non_blocking=True)
        step()


def lightning(workload: Workload, asked: argparse.Namespace, turns: Turns) -> None:
    import lightning
    from lightning.pytorch.plugins.environments import LightningEnvironment

    model, trained = module_of(workload, asked, turns)

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> torch.Tensor:
            turns()
            loss = loss_of(self.model, *batch)
            self.log("loss", loss)
            return loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(trained, lr=1e-4, fused=True)

        def on_before_optimizer_step(self, _: Any) -> None:
            if workload.is_text:  # `gradient_clip_val` refuses a fused optimizer in mixed precision
                torch.nn.utils.clip_grad_norm_(trained, 1.0)

    num_workers = 4 if workload.shape[-1] == 224 else 0
    samples = TensorDataset(*random_samples(workload, 32))
    workers = {"num_workers": num_workers, "persistent_workers": bool(num_workers)}
    lightning.Trainer(
        accelerator="cuda",
        devices=1,
        precision="bf16-mixed" if asked.precision == "bfloat16" else "32-true",
        max_steps=NO_END,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        plugins=[LightningEnvironment()],  # otherwise it starts MPI
    ).fit(Module(), DataLoader(samples, workload.shape[0], shuffle=True, pin_memory=True, **workers))


def trainer(workload: Workload, asked: argparse.Namespace, turns: Turns) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Calling(TrainerCallback):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            turns()

    arguments = TrainingArguments(
        str(asked.folder),
        per_device_train_batch_size=workload.shape[0],
        bf16=True,
        optim="adamw_torch_fused",
        max_steps=NO_END,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    samples = [{"input_ids": tokens, "labels": tokens} for tokens in random_samples(workload, 32)[0]]
    Trainer(module_of(workload, asked, turns)[0], arguments, train_dataset=samples, callbacks=[Calling()]).train()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, kind in {"model": str, "precision": str, "contender": str, "inputs": Path, "folder": Path}.items():
        parser.add_argument(name, type=kind)
    parser.add_argument("answers", type=int, help="the descriptor of a pipe")
    asked = parser.parse_args()
    name = asked.contender
    turns = Turns(asked.answers, compiles="compiled" in name or "graph" in name, uses_cupy="cupy" in name)
    ways = {"job": job, "loop": loop, "lightning": lightning, "trainer": trainer}
    ways[re.split("[_+]", name)[0]](WORKLOADS[asked.model], asked, turns)


if __name__ == "__main__":
    main()
