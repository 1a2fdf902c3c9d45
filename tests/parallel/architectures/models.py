"""Tiny versions of the architectures, and random inputs for them."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module

import torch


@dataclass(frozen=True)
class Architecture:
    """`inputs(n, scale)` has n samples, whose length grows with `scale` if the model allows that."""

    library: str
    build: Callable
    inputs: Callable


def tokens(n, scale):
    return {"input_ids": torch.randint(3, 50, (n, 8 * scale))}


def padded_tokens(n, scale):
    lengths = torch.randint(3, 8 * scale + 1, (n, 1))
    return {**tokens(n, scale), "attention_mask": (torch.arange(8 * scale) < lengths).long()}


def token_pairs(n, scale):
    return {**tokens(n, scale), "decoder_input_ids": torch.randint(3, 50, (n, 6))}


def pixels(n, scale):
    return {"pixel_values": torch.randn(n, 3, 16 * scale, 16)}


def square_pixels(n, _):
    return pixels(n, 1)


def sounds(n, scale):
    return {"input_values": torch.randn(n, 64 * scale)}


def spectra_and_tokens(n, _):
    return {"input_features": torch.randn(n, 5, 16), "decoder_input_ids": torch.randint(3, 50, (n, 6))}


def fields(n, scale):
    return (torch.randn(n, 3, 16 * scale, 8),)


def volumes(n, scale):
    return (torch.randn(n, 1, 8 * scale, 4, 4),)


def noisy_images(n, scale):
    return (*fields(n, scale), torch.randint(1000, (n,)))


def noisy_images_and_texts(n, scale):
    return (*noisy_images(n, scale), torch.randn(n, 5, 12))


def noisy_images_and_classes(n, _):
    return torch.randn(n, 3, 8, 8), torch.randint(1000, (n,)), torch.randint(10, (n,))


def without_dropout(model):
    for layer in model.modules():
        if getattr(layer, "dropout_prob", 0):  # DiT drops labels, and has no option for it
            layer.dropout_prob = 0.0
    return model


def of_transformers(name, inputs, **sizes):
    def build():
        kind = getattr(import_module("transformers"), name)
        config = kind.config_class(**sizes)
        for key, value in vars(config).items():
            if "drop" in key and isinstance(value, float):
                setattr(config, key, 0.0)
        config.use_cache = False
        return kind(config)

    return Architecture("transformers", build, inputs)


def of_library(library, path, inputs, *args, **kwargs):
    module, name = path.rsplit(".", 1)
    return Architecture(library, lambda: without_dropout(getattr(import_module(module), name)(*args, **kwargs)), inputs)


def equivariant_network():
    from e3nn import nn, o3

    gate = partial(nn.Gate, "4x0e", [torch.tanh], "2x0e", [torch.sigmoid], "2x1o")
    wide, narrow = gate().irreps_in, gate().irreps_out
    return torch.nn.Sequential(
        o3.Linear("2x0e + 1x1o", wide), gate(), o3.Linear(narrow, wide), gate(), o3.Linear(narrow, "1x1o")
    )


WORDS = {"vocab_size": 50, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
LAYERS = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
TWO_STACKS = {"d_model": 32, "decoder_start_token_id": 1, **WORDS}
for stack in ("encoder", "decoder"):
    TWO_STACKS |= {f"{stack}_layers": 2, f"{stack}_attention_heads": 4, f"{stack}_ffn_dim": 48}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16}
LATENT = {"q_lora_rank": 16, "kv_lora_rank": 16, "qk_rope_head_dim": 4, "qk_nope_head_dim": 8, "v_head_dim": 8}
ROUTED = {"n_routed_experts": 4, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1}
WAVES = {"conv_dim": (8, 8), "conv_stride": (2, 2), "conv_kernel": (2, 2), "num_conv_pos_embeddings": 5}
LEVELS = {"in_channels": 3, "out_channels": 3, "block_out_channels": (8, 16), "layers_per_block": 1}

text = partial(of_transformers, inputs=tokens, **WORDS, **LAYERS)
like_llama = partial(text, num_key_value_heads=2)
diffusion = partial(of_library, "diffusers", norm_num_groups=4, **LEVELS)

ARCHITECTURES = {
    "Llama": like_llama("LlamaForCausalLM"),
    "Mistral": like_llama("MistralForCausalLM", sliding_window=10),
    "Qwen3": like_llama("Qwen3ForCausalLM", head_dim=8),
    "Gemma2": like_llama("Gemma2ForCausalLM", head_dim=8, sliding_window=10),
    "Gemma3": like_llama("Gemma3ForCausalLM", head_dim=8, sliding_window=10),
    "Phi3": like_llama("Phi3ForCausalLM"),
    "OLMo2": like_llama("Olmo2ForCausalLM"),
    "Mixtral": like_llama("MixtralForCausalLM", num_local_experts=4),
    "Qwen3-MoE": like_llama("Qwen3MoeForCausalLM", num_experts=4, **EXPERTS),
    "DeepSeek-V3": text("DeepseekV3ForCausalLM", num_key_value_heads=4, **EXPERTS, **LATENT, **ROUTED),
    "GPT-2": text("GPT2LMHeadModel"),
    "GPT-NeoX": text("GPTNeoXForCausalLM"),
    "Mamba": of_transformers("MambaForCausalLM", tokens, hidden_size=16, num_hidden_layers=2, state_size=4, **WORDS),
    "BERT": text("BertForSequenceClassification", inputs=padded_tokens),
    "ModernBERT": text("ModernBertForMaskedLM", inputs=padded_tokens, cls_token_id=1, sep_token_id=2),
    "ESM": text("EsmForMaskedLM", inputs=padded_tokens, position_embedding_type="rotary"),
    "T5": of_transformers(
        "T5ForConditionalGeneration", token_pairs, d_model=32, d_kv=8, d_ff=48, num_layers=2, num_heads=4, **WORDS
    ),
    "BART": of_transformers("BartForConditionalGeneration", token_pairs, **TWO_STACKS),
    "Whisper": of_transformers(
        "WhisperForConditionalGeneration", spectra_and_tokens, num_mel_bins=5, max_source_positions=8, **TWO_STACKS
    ),
    "wav2vec2": text("Wav2Vec2ForCTC", inputs=sounds, mask_time_prob=0.0, **WAVES),
    "ViT": of_transformers("ViTForImageClassification", square_pixels, image_size=16, patch_size=4, **LAYERS),
    "Swin": of_transformers(
        "SwinForImageClassification", pixels, patch_size=2, embed_dim=8, depths=[2, 2], num_heads=[2, 2], window_size=2
    ),
    "ConvNeXt": of_transformers(
        "ConvNextForImageClassification", pixels, patch_size=2, num_stages=2, hidden_sizes=[8, 16], depths=[1, 1]
    ),
    "UNet2D": diffusion(
        "diffusers.UNet2DModel",
        noisy_images,
        down_block_types=("DownBlock2D", "AttnDownBlock2D"),
        up_block_types=("AttnUpBlock2D", "UpBlock2D"),
    ),
    "UNet2DCondition": diffusion(
        "diffusers.UNet2DConditionModel",
        noisy_images_and_texts,
        down_block_types=("CrossAttnDownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "CrossAttnUpBlock2D"),
        cross_attention_dim=12,
        attention_head_dim=2,
    ),
    "AutoencoderKL": diffusion(
        "diffusers.AutoencoderKL",
        fields,
        down_block_types=("DownEncoderBlock2D",) * 2,
        up_block_types=("UpDecoderBlock2D",) * 2,
    ),
    "DiT": of_library(
        "diffusers", "diffusers.DiTTransformer2DModel", noisy_images_and_classes, 2, 8, 3, num_layers=2, sample_size=8
    ),
    "UNet3D": of_library("MONAI", "monai.networks.nets.UNet", volumes, 3, 1, 2, (4, 8), (2,), num_res_units=1),
    "SegResNet": of_library("MONAI", "monai.networks.nets.SegResNet", volumes, blocks_down=(1, 1), blocks_up=(1,)),
    "FNO": of_library("neuraloperator", "neuralop.models.FNO", fields, (4, 4), 3, 1, 8, n_layers=2),
    "gated-MLP": Architecture("e3nn", equivariant_network, lambda n, scale: (torch.randn(n, 4 * scale, 5),)),
}
