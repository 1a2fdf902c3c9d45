"""How long does `hpctrain predict` take for a generated token, beside `generate` of transformers?

A pretrained chat model, tuned for one step with a batch of 4, answers questions of different lengths greedily in one
process with one thread. All contenders must give the same texts. "hpctrain_4" has `--batch-size 4`, and a number after
"transformers" is its batch, of prompts sorted by length. Times leave out the loading of the model.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import redirect_stdout
from io import StringIO
from itertools import cycle, islice, product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from pyarrow import parquet
from transformers import AutoTokenizer

import hpctrain
from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.launch import finish, start
from benchmarks.harness.measure import in_turns
from benchmarks.harness.products import use_faster_products
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample
from hpctrain.inference import predict, prediction_job

CONTENDERS = ("hpctrain", "hpctrain_4", "transformers_4", "transformers_16", "transformers_64")
QUESTIONS = (
    "What is the capital of {}?",
    "Which language do people speak in {}? Answer in one short sentence.",
    "Name a river in {}.",
    "I will travel to {} next summer with two children and little money. What should we see?",
)
COUNTRIES = "France Japan Brazil Egypt Canada India Norway Kenya Peru Spain China Italy Chile Poland Iran Ghana"


def main() -> None:
    options = parser(__doc__, repeats=3)
    options.add_argument("--generate", action="store_true", required=True)
    options.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="with a chat template")
    options.add_argument("--prompts", type=positive, default=64)
    options.add_argument("--tokens", type=positive, default=32, help="the most new ones for a prompt")
    options.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS))
    asked = options.parse_args()
    questions = (question.format(country) for country, question in product(COUNTRIES.split(), QUESTIONS))
    chats = [[{"role": "user", "content": question}] for question in islice(cycle(questions), asked.prompts)]

    def samples() -> Iterator[Sample]:
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            tune(folder, asked.model, chats)
            model = hpctrain.load_model(folder / "run").module
            tokenizer = AutoTokenizer.from_pretrained(asked.model, padding_side="left")
            first: list[str] = []
            for repeat, name in in_turns(asked.contenders, asked.repeats):
                library, _, batch_size = name.partition("_")
                if library == "hpctrain":
                    seconds, texts = ours(folder, batch_size, asked.tokens)
                else:
                    seconds, texts = theirs(model, tokenizer, chats, int(batch_size), asked.tokens)
                first = first or texts
                if texts != first:
                    raise SystemExit(f"{name} has generated other texts")
                num_tokens = sum(map(len, tokenizer(texts)["input_ids"]))
                case = {"model": asked.model.rpartition("/")[2], "prompts": asked.prompts, "tokens": num_tokens}
                yield Sample(case, name, repeat, seconds / num_tokens)

    peers = [name for name in asked.contenders if name.startswith("transformers")]
    ratios = {"times best transformers": {"hpctrain": peers}, "times batch of 4": {"hpctrain": ["hpctrain_4"]}}
    publish(samples(), Report("predict", (__doc__ or "").strip(), "ms", ratios, variant="generate"), asked)


def tune(folder: Path, model: str, chats: list[Any]) -> None:
    answer = {"role": "assistant", "content": "I do not know."}
    (folder / "chats.jsonl").write_text("".join(f"{json.dumps({'messages': [*chat, answer]})}\n" for chat in chats))
    data = [f"data.path={folder}/chats.jsonl", f"data.cache_dir={folder}/cache", "data.test_fraction=0"]
    training = ["training.batch_size=4", "training.max_steps=1", "optimizer.name=sgd", "optimizer.lr=1e-9"]
    settings = ["task.kind=causal_lm", f"model.pretrained={model}", f"run.dir={folder}/run", "data.source=jsonl"]
    finish(start(["-m", "hpctrain.train", *settings, *data, *training], 1, stdout=subprocess.DEVNULL), 1800)


def ours(folder: Path, batch_size: str, new_tokens: int) -> tuple[float, list[str]]:
    """The seconds of the command's rounds, which read, generate and write; and the texts."""
    seconds = []
    run_rounds = prediction_job._run_rounds

    def timed(*arguments: Any) -> int:
        began = time.perf_counter()
        code = run_rounds(*arguments)
        seconds.append(time.perf_counter() - began)
        return code

    out = tempfile.mkdtemp(dir=folder)
    words = [f"{folder}/run", f"--data={folder}/chats.jsonl", f"--out={out}", f"--max-new-tokens={new_tokens}"]
    if batch_size:
        words.append(f"--batch-size={batch_size}")
    with patch.object(prediction_job, "_run_rounds", timed), redirect_stdout(StringIO()):
        code = predict.main([*words, "run.threads=1"])
    if code:  # as after SIGTERM, which leaves a part of the texts
        raise SystemExit(code)
    return seconds[0], parquet.read_table(out)["prediction"].to_pylist()


def theirs(model: Any, tokenizer: Any, chats: list[Any], batch_size: int, new_tokens: int) -> tuple[float, list[str]]:
    torch.set_num_threads(1)
    use_faster_products(model)
    began = time.perf_counter()
    prompts = tokenizer.apply_chat_template(chats, tokenize=False, add_generation_prompt=True)
    order = sorted(range(len(prompts)), key=lambda number: len(prompts[number]))
    texts = {}
    for first in range(0, len(order), batch_size):
        numbers = order[first : first + batch_size]
        inputs = tokenizer([prompts[number] for number in numbers], padding=True, return_tensors="pt")
        tokens = model.generate(**inputs, max_new_tokens=new_tokens, do_sample=False, use_cache=True)
        new = tokens[:, inputs["input_ids"].shape[1] :]
        texts.update(zip(numbers, tokenizer.batch_decode(new, skip_special_tokens=True), strict=True))
    return time.perf_counter() - began, [texts[number] for number in range(len(prompts))]
