"""A script for torchrun with transformers' Trainer. Its argument is JSON: the options below, and TrainingArguments."""

import hashlib
import json
import multiprocessing
import os
import random
import runpy
import signal
import subprocess
import sys
from copy import deepcopy
from importlib import import_module
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

arguments = json.loads(sys.argv[1])
features = arguments.pop("features", "").split()
stops = arguments.pop("stops", [])  # the steps of this start, from 1, in which a signal arrives
stop_signal = signal.Signals[arguments.pop("signal", "SIGTERM")]
named = arguments.pop("named", None)
samples = [{"input_ids": [number, *[number * 7 % 20] * (1 + number % 4)]} for number in range(19)]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(20, 4)
        self.norm = torch.nn.BatchNorm1d(5)
        self.head = torch.nn.Linear(4, 20)

    def forward(self, input_ids, labels):
        logits = self.head(torch.dropout(self.norm(self.embedding(input_ids)), 0.2, self.training))
        return {"loss": torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())}


def create_model():
    if not {"bert", "llama"} & {*features}:
        return Model()
    from transformers import BertConfig, BertForMaskedLM

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    if "llama" in features:
        from transformers import LlamaConfig, LlamaForCausalLM

        model = LlamaForCausalLM(LlamaConfig(vocab_size=20, attention_dropout=0.1, use_cache=False, **sizes))
        targets = ["q_proj", "v_proj"]
    else:
        model = BertForMaskedLM(BertConfig(vocab_size=20, **sizes))
        targets = ["query", "value"]
    if "lora" in features:
        from peft import LoraConfig, get_peft_model

        return get_peft_model(model, LoraConfig(r=2, lora_dropout=0.1, target_modules=targets))
    return model


def masked(rows):
    labels = torch.tensor([(row["input_ids"] + [0] * 5)[:5] for row in rows])
    if "unmasked" in features:
        return {"input_ids": labels, "labels": labels}
    return {"input_ids": labels * (torch.rand(labels.shape) > 0.3), "labels": labels}


def create_collator():
    if "seeded_mlm" not in features:
        return masked
    from tokenizers import Tokenizer, models
    from transformers import DataCollatorForLanguageModeling, PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({str(number): number for number in range(20)}, "0"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", mask_token="19")
    return DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.9, seed=5)


class Stream(IterableDataset):
    def __iter__(self):
        yield from random.sample(samples, len(samples))


def send_signal():
    """It comes from another process, since a worker obeys its own rank."""
    pids = " ".join(str(worker.pid) for worker in multiprocessing.active_children())
    subprocess.run(["sh", "-c", f"kill -{stop_signal.value} {pids} {os.getpid()}"], check=False)


class Disturbance(TrainerCallback):
    num_steps = 0

    def on_step_begin(self, args, state, control, model, **_):
        Disturbance.num_steps += 1
        if self.num_steps in stops:
            send_signal()
        if "nan" in features and state.global_step == 2:
            model.head.weight.data.fill_(torch.nan)

    def on_step_end(self, args, state, control, **_):
        if f"ends {self.num_steps}" in stops:
            control.should_training_stop = True

    def on_prediction_step(self, *_, **__):
        if "evaluation" in stops:
            send_signal()


class ScriptTrainer(Trainer):
    def get_train_dataloader(self):
        if "own_loader" not in features:
            return super().get_train_dataloader()
        sampler = WeightedRandomSampler(range(1, 20), 10, generator=torch.Generator().manual_seed(args.process_index))
        return DataLoader(samples, 2, sampler=sampler, collate_fn=masked, num_workers=args.dataloader_num_workers)

    def compute_loss(self, model, inputs, *more, **options):
        if model.training:
            with Path("seen.txt").open("a") as file:
                file.writelines(f"{self.state.global_step} {row}\n" for row in inputs["labels"][:, 0].tolist())
        return super().compute_loss(model, inputs, *more, **options)


class DistillingTrainer(ScriptTrainer):
    """Its loss has a weight, a reference model that follows the model, and noise that lasts for three batches."""

    def __init__(self, model, *more, **options):
        super().__init__(model, *more, **options)
        self.scale, self.reference = torch.nn.Parameter(torch.ones(())), deepcopy(model).requires_grad_(False)
        self.optimizer = torch.optim.AdamW([*model.parameters(), self.scale], 0.05)
        self.num_batches, self.noise, self.best = 0, None, float("inf")

    def compute_loss(self, model, inputs, *more, **options):
        loss = super().compute_loss(model, inputs, *more, **options)
        if not model.training:
            return loss
        if self.num_batches % 3 == 0:
            self.noise = [torch.rand(20), float("nan")]
        self.num_batches += 1
        self.state.warmth = getattr(self.state, "warmth", 1.0) * 1.1
        loss = loss * self.state.warmth
        self.reference.head.bias.data.lerp_(self.model.head.bias.data, 0.3)
        return loss * self.scale + (self.model.head.bias - self.reference.head.bias - self.noise[0]).square().sum()


class RampTrainer(ScriptTrainer):
    """It keeps the weight of its loss in its checkpoints, and between them in a closure that nothing else can see."""

    def __init__(self, *more, **options):
        super().__init__(*more, **options)
        scale = [1.0]
        self.scale = lambda: scale

    def compute_loss(self, model, inputs, *more, return_outputs=False, **options):
        if return_outputs:
            return super().compute_loss(model, inputs, *more, return_outputs=True, **options)
        self.scale()[0] *= 1.1
        return super().compute_loss(model, inputs, *more, **options) * self.scale()[0]

    def _save_checkpoint(self, model, trial):
        super()._save_checkpoint(model, trial)
        folder = Path(self.args.output_dir, f"checkpoint-{self.state.global_step}")
        if self.args.output_dir != "out":
            torch.rand(1)
            if f"save {self.state.global_step}" in stops:
                os.kill(os.getpid(), signal.SIGKILL)
        if self.args.should_save:
            (folder / "scale.json").write_text(json.dumps(self.scale()))


class LoadingTrainer(RampTrainer):
    def _load_optimizer_and_scheduler(self, checkpoint):
        if "forgetful" not in features:
            super()._load_optimizer_and_scheduler(checkpoint)
        if Path(checkpoint, "scale.json").exists():
            self.scale()[:] = json.loads(Path(checkpoint, "scale.json").read_text())


class Shrinking(TrainerCallback):
    def on_epoch_begin(self, args, state, control, model, **_):
        model.head.weight.data.mul_(0.9)


def allow_fsdp_on_cpus():
    """accelerate shards only on GPUs, but torch's FSDP also runs with Gloo."""
    from accelerate import DistributedType
    from accelerate.state import AcceleratorState, PartialState

    original = AcceleratorState.__init__

    def initialize(self, *more, fsdp_plugin=None, **options):
        original(self, *more, fsdp_plugin=fsdp_plugin, **options)
        if fsdp_plugin:
            self.fsdp_plugin = fsdp_plugin
            self.device = PartialState._shared_state["device"] = torch.device("cpu")  # FSDP 1 refuses cpu:0
            self.distributed_type = PartialState._shared_state["distributed_type"] = DistributedType.FSDP

    AcceleratorState.__init__ = initialize
    if args.fsdp_config["version"] == 1:  # on a CPU, its offloading makes no copy of the memory that it then frees
        from torch.distributed.fsdp import OptimStateDictConfig, StateDictConfig

        for kind in (StateDictConfig, OptimStateDictConfig):
            kind.offload_to_cpu = property(lambda _: False, lambda *_: None)


def weights_of(trainer):
    if not trainer.is_fsdp_enabled:
        return trainer.model.state_dict().values()
    return trainer.accelerator.get_state_dict(trainer.model).values()


def create_trainer():
    callbacks = [Disturbance(), *([EarlyStoppingCallback(3, 10.0)] if "early" in features else [])]
    data = Stream() if "stream" in features else samples
    if "shrinking" in features:
        callbacks.append(Shrinking())
    kinds = {"distilling": DistillingTrainer, "own_state": LoadingTrainer, "only_saves": RampTrainer}
    kind = next((kinds[name] for name in features if name in kinds), ScriptTrainer)
    return kind(create_model(), args, create_collator(), data, samples[:8], callbacks=callbacks)


def result_of(trainer):
    try:
        output = trainer.train(get_last_checkpoint("out") if named == "last" else named)
    except ValueError:
        if named is not True:
            raise
        output = trainer.train()
    arrays = weights_of(trainer)
    return {
        "weights": hashlib.sha256(repr([array.tolist() for array in arrays]).encode()).hexdigest(),
        "steps": output.global_step,
        "logs": [[log["epoch"], log["loss"]] for log in trainer.state.log_history if "loss" in log],
        "evaluations": [log["eval_loss"] for log in trainer.state.log_history if "eval_loss" in log],
        "loss": trainer.evaluate()["eval_loss"],
    }


if __name__ == "__main__":
    defaults = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 2}
    defaults |= {"learning_rate": 0.05, "logging_steps": 2, "save_strategy": "no", "label_names": ["labels"]}
    defaults |= {"use_cpu": True}
    args = TrainingArguments("out", report_to=[], disable_tqdm=True, **defaults | arguments)
    Path("out").mkdir(exist_ok=True)
    if "lost_name" in features:
        runpy.run_path(str(Path(__file__).parents[1] / "renamed_names.py"))["rename"](
            [Trainer], "_globalstep_last_logged"
        )
    if "fork" in features:  # a fork server imports the libraries again
        multiprocessing.set_start_method("fork", force=True)
    if args.fsdp:
        allow_fsdp_on_cpus()
    if "mapped" in features and "hpctrain.adopt.adopted_run" in sys.modules:
        import_module("hpctrain.adopt.torch_weight_copies").MOST_BYTES_IN_MEMORY = 0
    set_seed(1)
    trainer = create_trainer()
    results = [result_of(trainer)]
    if "calls" in features:
        results += [result_of(trainer), result_of(create_trainer())]
    if args.process_index == 0:
        Path("result.json").write_text(json.dumps(results))
