"""The models of `gpu_jobs`: each as a job, and as a torch module with a batch for the other contenders."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.machine import ROOT

NUM_IMAGES, NUM_WORDS = 8192, 1_000_000
LORA_RANK, LORA_TARGETS = 16, ["q_proj", "v_proj"]


@dataclass(frozen=True)
class Workload:
    """A model with its batch.

    Attributes:
        job: the arguments of `hpctrain train`, in which {inputs} is the folder that `write_inputs` has filled.
        module: makes the same model from that folder. It returns logits, or is a language model of transformers.
        shape: of the inputs of a batch.
        classes: the number of classes, or of different tokens.
        contenders: by precision.
    """

    job: str
    module: Callable[[Path], Any]
    shape: tuple[int, ...]
    classes: int
    contenders: dict[str, str]
    write_inputs: Callable[[Path], None] = lambda folder: None

    @property
    def is_text(self) -> bool:
        return len(self.shape) == 2


def cnn(_: Path) -> Any:
    """That of digits_cnn.toml."""
    from torch import nn

    first = nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(32, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    return nn.Sequential(
        *first, *second, nn.Flatten(), nn.Linear(256, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10)
    )


def gpt(batch: int, context: int, width: int, heads: int, depth: int, contenders: dict[str, str]) -> Workload:
    """The built-in transformer, on the bytes of Python's standard library."""

    def module(_: Path) -> Any:
        from benchmarks.harness.models import Gpt

        return Gpt(256, context, width, heads, depth)

    job = f"{ROOT}/jobs/stdlib_gpt.toml training.batch_size={batch} data.context={context}"
    job += f" model.width={width} model.heads={heads} model.layers={depth}"
    return Workload(job, module, (batch, context), 256, contenders)


def pretrained(kind: str, batch: int, length: int, *, has_lora: bool, **sizes: Any) -> Workload:
    """A language model of transformers with random weights, on random words."""
    vocabulary = sizes["vocab_size"]

    def write_inputs(folder: Path) -> None:
        from tokenizers import Tokenizer, models, pre_tokenizers
        from transformers import AutoConfig, PreTrainedTokenizerFast

        AutoConfig.for_model(kind, bos_token_id=0, eos_token_id=0, use_cache=False, **sizes).save_pretrained(folder)
        words = ["<end>", *(f"w{number}" for number in range(1, vocabulary))]
        backend = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "<end>"))
        backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
        PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>").save_pretrained(folder)
        lines = np.random.default_rng(0).choice(words[1:], (NUM_WORDS // 100, 100))
        (folder / "words.txt").write_text("".join(f"{' '.join(line)}\n" for line in lines))

    def module(folder: Path) -> Any:
        from transformers import AutoConfig, AutoModelForCausalLM

        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder))
        if has_lora:
            from peft import LoraConfig, get_peft_model

            return get_peft_model(model, LoraConfig(r=LORA_RANK, target_modules=LORA_TARGETS, task_type="CAUSAL_LM"))
        return model

    job = f"{ROOT}/jobs/tune_gpt2.toml model.pretrained={{inputs}} model.from_config=true data.source=text"
    job += f" data.path={{inputs}}/words.txt data.max_tokens={length} training.batch_size={batch}"
    job += " data.cache_dir={inputs}/cache"
    if has_lora:
        job += f" model.lora.r={LORA_RANK} model.lora.targets={str(LORA_TARGETS).replace(' ', '')}"
    return Workload(job, module, (batch, length), vocabulary, {"bfloat16": f"{USUAL} trainer"}, write_inputs)


def resnet50() -> Any:
    """The factory of the job."""
    from torchvision.models import resnet50

    return resnet50()


def write_images(folder: Path) -> None:
    pixels = np.random.default_rng(0).integers(2**64, size=NUM_IMAGES * 3 * 224 * 224 // 8, dtype=np.uint64)
    np.savez(folder / "images.npz", x=pixels.view(np.uint8).reshape(-1, 3, 224, 224), y=np.arange(NUM_IMAGES) % 1000)


USUAL = "job job_compiled loop loop_compiled loop_graph lightning"
NO_DROPOUT = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)  # as in llm.c
WORKLOADS = {
    "cnn": Workload(
        f"{ROOT}/jobs/digits_cnn.toml data.drop_last=true", cnn, (64, 1, 8, 8), 10, {"float32": f"{USUAL} job_cupy"}
    ),
    "gpt1m": gpt(32, 128, 128, 4, 4, {"float32": f"{USUAL} job_cupy"}),
    "gpt85m": gpt(16, 1024, 768, 12, 12, {"float32": "job loop job_cupy", "bfloat16": USUAL}),
    "gpt2": pretrained("gpt2", 16, 1024, has_lora=False, vocab_size=50257, **NO_DROPOUT),
    "llama_lora": pretrained(
        "llama",
        16,
        512,
        has_lora=True,
        vocab_size=32000,
        hidden_size=1024,
        intermediate_size=2816,
        num_hidden_layers=8,
        num_attention_heads=16,
        num_key_value_heads=4,
    ),
    "resnet50": Workload(
        "data.source=npy data.path={inputs}/images.npz data.scale=255 data.normalize=none data.drop_last=true "
        "model.factory=benchmarks.gpu_jobs.workloads:resnet50 training.batch_size=256 optimizer.name=adamw",
        lambda _: resnet50(),
        (256, 3, 224, 224),
        1000,
        {"bfloat16": USUAL},
        write_images,
    ),
}
