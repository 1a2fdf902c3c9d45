"""`benchmarks.published.memory` divides the total of `hpctrain.plan --gpu-memory` by the published peak."""

from __future__ import annotations

import re

import pytest

from benchmarks.published import memory
from hpctrain import plan

MODELS = """\
model,model_type,num_hidden_layers,hidden_size,num_attention_heads,num_key_value_heads,intermediate_size,vocab_size,\
tie_word_embeddings
small,llama,2,256,4,4,512,1000,0
"""
LORA_HEADER = "model,ranks,tensor,domain,shard,lora_rank,micro_batch,tokens,recompute,allocated_gb"
MESH_HEADER = "model,nodes,data,tensor,pipeline,shard,micro_batch,micro_batches,memory_gb"


def test_the_ratios_are_those_of_the_plan_in_the_units_of_each_table(tmp_path, capsys):
    def planned_bytes(settings):
        job = ["task.kind=causal_lm", f"model.pretrained={tmp_path / 'small'}", f"data.path={tmp_path}"]
        assert plan.main([*job, "training.precision=bf16_mixed", *settings.split(), "--gpu-memory", "80"]) == 0
        return float(re.search(r"total +([\d.]+) MB", capsys.readouterr().out)[1]) * 1e6

    (tmp_path / "models.csv").write_text(MODELS)
    memory.write_configs(memory.read_rows(tmp_path / "models.csv"), tmp_path)
    lora_bytes = planned_bytes(
        'model.lora.r=4 model.lora.dropout=0.1 model.lora.targets=["q_proj","k_proj","v_proj","o_proj"] '
        "data.max_tokens=512 training.batch_per_rank=2 training.checkpoint_activations=true"
    )
    full_bytes = planned_bytes(
        "data.max_tokens=4096 parallel.shard=optimizer training.batch_per_rank=2 training.accumulate=2 --ranks 8"
    )
    (tmp_path / "memory.csv").write_text(f"{LORA_HEADER}\nsmall,1,1,1,none,4,2,512,full,{2 * lora_bytes / 1e9}")
    (tmp_path / "meshes.csv").write_text(f"{MESH_HEADER}\nsmall,1,8,1,1,optimizer,1,2,{full_bytes / 2**30}")

    memory.main([str(tmp_path)])

    ratios = dict(re.findall(r"^\| (.+) \| 1 of 1 \| ([\d.]+) \|$", capsys.readouterr().out, re.M))
    assert float(ratios["LoRA, small, shard=none"]) == pytest.approx(0.5, abs=0.011)
    assert float(ratios["all weights, tensor=1"]) == pytest.approx(1.0, abs=0.011)
