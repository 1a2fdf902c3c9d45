"""A checkpoint of Llama-2-7B with Adam and `shard="parameters"`, without its values and without its ranks."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import cache
from math import prod

from hpctrain.checkpoint.cuts import describe_file
from hpctrain.checkpoint.write import WrittenFiles
from hpctrain.layout.buckets import BucketParameter, cut_buckets
from hpctrain.layout.shards import Shard, boxes
from hpctrain.parallel.plan import DEFAULT_BUCKET_BYTES
from hpctrain.sharding.partitions import Shards

_LAYER = {
    **{f"self_attn.{name}_proj": (4096, 4096) for name in "qkvo"},
    "mlp.gate_proj": (11008, 4096),
    "mlp.up_proj": (11008, 4096),
    "mlp.down_proj": (4096, 11008),
    "input_layernorm": (4096,),
    "post_attention_layernorm": (4096,),
}
SHAPES = {
    "model.embed_tokens.weight": (32000, 4096),
    **{f"model.layers.{layer}.{name}.weight": shape for layer in range(32) for name, shape in _LAYER.items()},
    "model.norm.weight": (4096,),
    "lm_head.weight": (32000, 4096),
}


def shards_by_rank(num_ranks: int) -> Iterator[dict[str, list[Shard]]]:
    """What each rank holds, by kind."""
    parameters = [BucketParameter(name, prod(shape), 4, "float32") for name, shape in SHAPES.items()]
    buckets, all_owned = cut_buckets(parameters, DEFAULT_BUCKET_BYTES), cache(Shards(0, num_ranks).all_owned)
    boxes_of = cache(lambda shape, start, stop: [*boxes(shape, start, stop)])
    for rank in range(num_ranks):
        model, optimizer = [], []
        for bucket in buckets:
            own = all_owned(bucket[-1].stop, 4)[rank]
            for slot in bucket:
                name = parameters[slot.index].name
                shape = SHAPES[name]
                held = boxes_of(shape, max(own.start - slot.start, 0), min(own.stop, slot.stop) - slot.start)
                model += [Shard(f"model/{name}", shape, box, (rank,)) for box in held]
                for moment in ("exp_avg", "exp_avg_sq"):
                    optimizer += [Shard(f"optimizer/{name}/{moment}", shape, box, (rank,)) for box in held]
                optimizer.append(Shard(f"optimizer/{name}/step", (), (), (rank,)))
        yield {"model": model, "optimizer": optimizer}


def written_by_rank(num_ranks: int) -> Iterator[WrittenFiles]:
    """What `write` returns on each rank; files have the mean size, and a made-up checksum."""
    share = 4 * sum(map(prod, SHAPES.values())) // num_ranks
    for rank, kinds in enumerate(shards_by_rank(num_ranks)):
        written = WrittenFiles(3 * share)
        for kind, shards in kinds.items():
            file = f"{kind}-{rank + 1:05d}-of-{num_ranks:05d}.safetensors"
            written.entries[file] = {
                "bytes": share if kind == "model" else 2 * share,
                "sha256": hashlib.sha256(file.encode()).hexdigest(),
                "parts": describe_file((shard, "float32") for shard in shards),
            }
        yield written
