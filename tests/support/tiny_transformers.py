"""Tiny models of the architectures of transformers that have a `tp_plan`."""

from __future__ import annotations

import inspect
from copy import deepcopy
from importlib import import_module
from typing import Any

import torch
import transformers
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

VOCABULARY = 64
_SIZES = {
    VOCABULARY: "vocab_size vocab_size_per_layer_input",
    32: "hidden_size n_embd d_model intermediate_size_mlp dense_intermediate_size ffn_hidden_size",
    16: "intermediate_size moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size kv_lora_rank "
    "q_lora_rank expert_ffn_hidden_size moe_shared_expert_intermediate_size index_head_dim o_lora_rank",
    8: "head_dim global_head_dim v_head_dim qk_rope_head_dim qk_nope_head_dim linear_key_head_dim linear_head_dim "
    "linear_value_head_dim hidden_size_per_layer_input mamba_d_state mamba_chunk_size mamba_head_dim ssm_state_size "
    "chunk_size swa_head_dim",
    4: "num_attention_heads num_key_value_heads n_head num_experts num_local_experts n_routed_experts moe_num_experts "
    "linear_num_key_heads linear_num_value_heads linear_num_heads index_n_heads mamba_n_heads mamba_num_heads "
    "rotary_dim zero_expert_num swa_num_attention_heads swa_num_key_value_heads",
    2: "num_hidden_layers n_layer num_layers num_experts_per_tok moe_topk moe_k eos_token_id o_groups",
    1: "n_group n_groups topk_group first_k_dense_replace num_dense_layers n_shared_experts bos_token_id",
    0: "pad_token_id num_kv_shared_layers",
}
_ROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [1, 1, 2], "partial_rotary_factor": 1.0}
_WITH_SECTIONS = (
    "cosmos3_edge glm4v glm4v_moe glm_image glm_ocr hunyuan_vl hy_v4_vl paddleocr_vl qwen2_5_omni qwen2_5_vl qwen2_vl"
)
_HYBRID = {"layer_types": ["linear_attention", "full_attention"]}
_OPTIONS: dict[str, dict[str, Any]] = {
    **{f"{name}_text": {"rope_parameters": _ROPE} for name in _WITH_SECTIONS.split()},
    **dict.fromkeys(("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text"), _HYBRID),
    "bamba": {"attn_layer_indices": [1]},
    "cohere_compass_text": {"rope_parameters": {"full_attention": _ROPE}},
    "deepseek_ocr2_text": {"mlp_layer_types": ["dense", "sparse"]},
    "embedding_gemma2_text": {"global_head_dim": 8, "num_global_key_value_heads": 2},
    "ernie4_5_vl_moe_text": {"moe_intermediate_size": [16, 16], "rope_parameters": _ROPE},
    "glm5_next_text": {"qk_rope_head_dim": 0, "num_hidden_layers": 4},
    "higgs_audio_v2": {"audio_token_id": 5, "num_codebooks": 2, "codebook_size": 8},
    "kolibri1_1": {"head_dim": 32, "index_num_heads": 1},
    "diffusion_gemma_text": {"top_k_experts": 2},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"]},
    "llama4_vision_model": {
        "image_size": 8,
        "patch_size": 2,
        "intermediate_size": 128,
        "projector_input_dim": 16,
        "projector_output_dim": 16,
    },
    "mimo_v2_flash": {"num_key_value_heads": 2},
    "neomme": {"head_dim": 16},
    "qwen3_omni_moe_talker_text": {"shared_expert_intermediate_size": 16},
    "step3p5": {"sliding_window": 4},
    "t5gemma2_text": {"dropout_rate": 0.0},
    "t5gemma2_decoder": {"dropout_rate": 0.0},
    "t5_gemma_module": {"dropout_rate": 0.0},
}
_CLASSES = {
    "diffusion_gemma_text": "DiffusionGemmaEncoderTextModel",
    "ernie4_5_vl_moe_vision": "Ernie4_5_VLMoeVisionTransformerPretrainedModel",
    "llama4": "Llama4ForConditionalGeneration",
    "qwen2_5_omni_text": "Qwen2_5OmniThinkerTextModel",
    "qwen3_omni_moe_talker_text": "Qwen3OmniMoeTalkerModel",
    "qwen3_omni_moe_text": "Qwen3OmniMoeThinkerTextModel",
    "t5_gemma_module": "T5GemmaEncoder",
    "t5gemma2_text": "T5Gemma2TextEncoder",
}
_UNBUILT = ("ernie4_5_vl_moe_vision", "muse_spark", "weathernext2")  # they need sizes and inputs of their own


def planned_architectures() -> list[str]:
    """The model types whose configuration has a plan."""
    configs = transformers.CONFIG_MAPPING.items()
    return sorted(name for name, config in configs if config.base_model_tp_plan and name not in _UNBUILT)


def inputs_of(name: str) -> dict[str, Any]:
    """The inputs of a model that needs more than tokens; empty for others."""
    torch.manual_seed(0)
    vectors = {"inputs_embeds": torch.randn(2, 8, 32)}
    positions = torch.cartesian_prod(torch.arange(6), torch.arange(6)).expand(2, -1, -1)
    return {
        "deepseek_ocr2_encoder": vectors | {"num_patches": 4},
        "gemma4_vision": {"pixel_values": torch.rand(2, 36, 768), "pixel_position_ids": positions},
        "higgs_audio_v2": {
            "input_ids": torch.tensor([[3, 4, 5, 5], [6, 7, 5, 5]]),
            "audio_input_ids": torch.randint(8, (2, 2, 2)),
        },
        "llama4_vision_model": {"pixel_values": torch.randn(2, 3, 8, 8)},
        "muse_glimmer_assistant": {
            "noise_embeds": torch.randn(2, 8, 32),
            "context_hidden_states": torch.randn(2, 8, 160),
        },
        "muse_glimmer_vision": {"pixel_values": torch.randn(16, 1176), "grid_thw": torch.tensor([[1, 4, 4]])},
        "qwen3_omni_moe_talker_code_predictor": vectors,
        "qwen3_omni_moe_talker_text": vectors,
        "t5gemma2_decoder": vectors | {"encoder_hidden_states": torch.randn(2, 8, 32)},
        "voxtral_realtime_text": vectors | {"t_cond": torch.randn(2, 1, 32)},
    }.get(name, {})


def _tiny_config(kind: Any, options: dict[str, Any]) -> Any:
    known = {*inspect.signature(kind.__init__).parameters, *kind.attribute_map}
    settings: dict[str, Any] = {key: size for size, keys in _SIZES.items() for key in keys.split() if key in known}
    if "attention_dropout" in known:
        settings["attention_dropout"] = 0.0
    for key in kind.sub_configs:
        if (default := getattr(kind(), key)) is not None:
            settings[key] = _tiny_config(type(default), {})
    config = kind(**settings | deepcopy(_OPTIONS.get(kind.model_type, {})) | options)
    config.use_cache = False
    return config


def tiny_model(name: str, **options: Any) -> Any:
    """A language model of this type, or else its base model."""
    kind = transformers.CONFIG_MAPPING[name]
    config = _tiny_config(kind, options)
    if name in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES and name not in _CLASSES:
        build = getattr(transformers, MODEL_FOR_CAUSAL_LM_MAPPING_NAMES[name])
    else:
        module = import_module(kind.__module__.replace("configuration_", "modeling_"))
        stem = kind.__name__.removesuffix("Config")
        build = getattr(module, _CLASSES.get(name, f"{stem}Model"), None) or getattr(module, stem)
    with torch.device("meta"):
        size = build(config).num_parameters()
    assert size < 5e7, f"{name} still has {size} weights"
    torch.manual_seed(0)
    model = build(config).float()
    for key, weights in model.named_parameters():
        if ".experts." in key and weights.dim() == 3:  # some base models leave them uninitialised
            torch.nn.init.normal_(weights, std=0.02)
    return model
