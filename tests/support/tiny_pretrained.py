"""Tiny models of transformers with random weights, as `save_pretrained` writes them, and data for them."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

WORDS = [f"w{number}" for number in range(600)]
VOCABULARY = ["<unk>", "<s>", "</s>", "<pad>", "<user>", "<assistant>", "<end>", *WORDS]
TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}> {{ m.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<assistant> {% endif %}"
)


def save_model(folder: Path, kind: str, **options: Any) -> Path:
    """`kind`: gpt2, llama (stored in bfloat16, in several files), mixtral, bert, t5, vit or resnet."""
    import torch
    import transformers as hf

    hf.logging.disable_progress_bar()
    torch.manual_seed(5)
    sizes = {"hidden_size": 32, "intermediate_size": 640, "num_hidden_layers": 2, "num_attention_heads": 4}
    text = {"vocab_size": len(VOCABULARY) + 1, "bos_token_id": 1, "eos_token_id": 2, "max_position_embeddings": 32}
    if kind == "gpt2":
        dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
        model = hf.GPT2LMHeadModel(
            hf.GPT2Config(n_embd=32, n_inner=640, n_layer=2, n_head=4, **text, **dropouts | options)
        )
    elif kind == "llama":
        model = hf.LlamaForCausalLM(hf.LlamaConfig(**{"num_key_value_heads": 2} | sizes | text | options)).bfloat16()
    elif kind == "mixtral":
        model = hf.MixtralForCausalLM(
            hf.MixtralConfig(num_key_value_heads=2, **{"num_local_experts": 3} | sizes | options, **text)
        )
    elif kind == "bert":
        model = hf.BertForMaskedLM(hf.BertConfig(**sizes, **text))
    elif kind == "t5":
        sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 2, "num_heads": 2, "dropout_rate": 0.0}
        model = hf.T5ForConditionalGeneration(hf.T5Config(pad_token_id=3, decoder_start_token_id=3, **sizes, **text))
    elif kind == "vit":
        model = hf.ViTForImageClassification(hf.ViTConfig(image_size=16, patch_size=8, num_labels=7, **sizes))
    else:
        model = hf.ResNetForImageClassification(hf.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1]))
    model.save_pretrained(folder, max_shard_size="100KB" if kind == "llama" else "1GB")
    if kind in ("vit", "resnet"):
        processor = getattr(hf, "ViTImageProcessorPil", None) or hf.ViTImageProcessor  # its name in transformers 4
        processor(size={"height": 16, "width": 16}).save_pretrained(folder)
        return folder
    from tokenizers import Tokenizer, models, pre_tokenizers, processors

    backend = Tokenizer(models.WordLevel({word: number for number, word in enumerate(VOCABULARY)}, "<unk>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    backend.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 1)])
    tokenizer = hf.PreTrainedTokenizerFast(
        tokenizer_object=backend,
        bos_token="<s>",
        eos_token="</s>",
        pad_token="<pad>" if kind in ("bert", "t5") else None,
        mask_token=WORDS[-1] if kind == "bert" else None,
        model_input_names=["input_ids", "attention_mask"],  # transformers 4 adds token types, which GPT-2 would embed
    )
    tokenizer.add_tokens(["<end>"], special_tokens=True)
    tokenizer.chat_template = TEMPLATE if kind == "llama" else None
    tokenizer.save_pretrained(folder)
    return folder


def texts(number: int) -> list[str]:
    """Of different lengths."""
    draw = random.Random(1)
    return [" ".join(draw.choices(WORDS[:40], k=draw.randint(2, 12))) for _ in range(number)]


def write_jsonl(path: Path, records: list[Any]) -> Path:
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return path
