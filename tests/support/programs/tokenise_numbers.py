"""All ranks tokenise numbers.txt into the folder "cache", and each writes the tokens that it then reads."""

from functools import partial
from pathlib import Path

import hpctrain
from hpctrain.layout.rank_group import RankGroup
from hpctrain.pretrained.records import blocks_of
from hpctrain.pretrained.token_cache import tokenised, writable_cache

world = hpctrain.init()
corpus = tokenised(
    [Path("numbers.txt")],
    partial(blocks_of, "text", by_line=True),
    lambda block: ([[int(record.content["text"])] for record in block], []),
    key="",
    cache=writable_cache(Path("cache")),
    ranks=RankGroup(world.rank, world.size, world.comm.gather_objects),
)
Path(f"tokens-{world.rank}.txt").write_text("".join(f"{token}\n" for token in corpus.arrays[0]))
