"""A trained task reads new records as it read those of training, and names the tokens that it does not know."""

from __future__ import annotations

import json
import random
import shlex
from pathlib import Path

import numpy as np
import pytest
import torch
from support import tuning_kinds
from support.tiny_pretrained import save_model, write_jsonl

from hpctrain import load_job
from hpctrain.errors import DataError
from hpctrain.inference.settings import restored_job
from hpctrain.job.metrics import metrics_of
from hpctrain.job.record import JobRecord
from hpctrain.train.tasks.find_task import create_task

WORDS = ["white", "black", "snow", "Answer", "a", "4", "27", "é"]
GAPS = ["", " ", " ", "  ", "\n", "\n\n", ": "]
TURNS = "{% for m in messages %}TURN{% endfor %}{% if add_generation_prompt %}PROMPT{% endif %}"
TEMPLATES = {
    "markers": TURNS.replace("TURN", "<|{{ m.role }}|>{{ m.content }}</s>").replace("PROMPT", "<|assistant|>"),
    "spaces": "<s>" + TURNS.replace("TURN", "{{ m.role }}: {{ m.content }}</s>").replace("PROMPT", "assistant: "),
    "thinks": TURNS.replace("TURN", "{{ m.role }}: {{ m.content }}</s>").replace("PROMPT", "assistant: <think>"),
}
CHAT = [{"role": "user", "content": "snow"}, {"role": "assistant", "content": "white"}]


def text_of(draw):
    return draw.choice(WORDS) + "".join(draw.choice(GAPS) + draw.choice(WORDS) for _ in range(draw.randrange(4)))


def save_tokenizer(folder, style):
    """BPE that joins spaces to words: on bytes as in GPT-2, or with a start token and a prefix as in Llama."""
    import transformers as hf
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

    core = Tokenizer(models.BPE())
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    core.post_processor = processors.ByteLevel(trim_offsets=True)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    if style == "prefix":
        core.pre_tokenizer = pre_tokenizers.Sequence(
            [pre_tokenizers.Metaspace(), pre_tokenizers.Split("\n", "isolated")]
        )
        core.decoder = decoders.Metaspace()
        core.post_processor = processors.TemplateProcessing("<s> $A </s>", special_tokens=[("<s>", 0), ("</s>", 1)])
    draw = random.Random(0)
    special = ["<s>", "</s>", "<|user|>", "<|assistant|>"]
    trainer = trainers.BpeTrainer(
        vocab_size=400, initial_alphabet=alphabet, special_tokens=special, show_progress=False
    )
    core.train_from_iterator([text_of(draw) + draw.choice(GAPS) for _ in range(300)], trainer)
    hf.PreTrainedTokenizerFast(tokenizer_object=core, bos_token="<s>", eos_token="</s>").save_pretrained(folder)


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    import transformers as hf

    folder = tmp_path_factory.mktemp("bases")
    for style in ("bytes", "prefix"):
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=400, **sizes)).save_pretrained(folder / style)
        save_tokenizer(folder / style, style)
    for name in ("bert", "t5"):
        tuning_kinds.save_model(folder / name, name)
    save_model(folder / "vit", "vit")
    return folder


@pytest.fixture
def train(bases, tmp_path, monkeypatch):
    """Returns the samples and the task of training, and the task that a later command makes of its checkpoint."""
    monkeypatch.chdir(tmp_path)

    def create(kind, base, records, *settings, template="", is_released=False):
        given = [f"task.kind={kind}", f"model.pretrained={bases / base}", "data.test_fraction=0", *settings]
        if records:
            given.append(f"data.path={write_jsonl(Path('a.jsonl'), records)}")
        if kind != "image_classification":
            given.append("data.cache_dir=cache")
        if template:
            given.append(f"data.chat_template={json.dumps(TEMPLATES[template])}")
        job = load_job(None, given)
        task = create_task(job, saved={}, is_resumed=is_released)
        samples = task.datasets()[0]
        saved = json.loads(json.dumps(task.describe_model()))
        later = create_task(job.model_copy(update={"privacy": type(job.privacy)()}), saved=saved, is_resumed=True)
        if hasattr(task, "state_dict"):
            later.load_state_dict(task.state_dict())
        return [samples[row] for row in range(len(samples))], task, later

    return create


def fed(task, *samples):
    return task.collate_records(task.as_records(samples))


def prompt_text(task, sample):
    return task.preprocessor.decode(fed(task, sample)[0])


def causal_record(form, draw):
    prompt, answer = text_of(draw) + draw.choice(GAPS), text_of(draw)
    system = {"system": text_of(draw)} if draw.random() < 0.5 else {}
    turns = [{"role": role, "content": text_of(draw)} for role in ["user", "assistant"] * draw.randint(1, 3)]
    return {
        "prompt": {"prompt": prompt, "completion": draw.choice(GAPS) + answer, "instruction": "a"},
        "chat": {"prompt": prompt, "messages": turns, **system},
        "answered chat": {"prompt": turns[:-1], "completion": answer, **system},
        "alpaca": {"instruction": prompt, "input": draw.choice(["", "4 "]), "output": answer, **system},
    }[form]


@pytest.mark.parametrize("base", ["bytes", "prefix"])
@pytest.mark.parametrize(
    ("form", "template"),
    [
        ("prompt", ""),
        ("alpaca", ""),
        ("alpaca", "spaces"),
        ("answered chat", "spaces"),
        *(("chat", x) for x in TEMPLATES),
    ],
)
def test_a_prompt_has_the_tokens_that_training_gave_before_the_answer(train, base, form, template):
    draw = random.Random(f"{base} {form} {template}")
    records = [causal_record(form, draw) for _ in range(25)]
    samples, _, later = train("causal_lm", base, records, template=template)
    scored = later.read_data("a.jsonl")
    for row, (record, sample) in enumerate(zip(records, samples, strict=True)):
        assert torch.equal(scored[row], sample)
        tokens = torch.where(sample < 0, ~sample, sample)
        starts = [place for place in range(1, len(sample)) if sample[place - 1] < 0 <= sample[place]]
        assert fed(later, record)[0].tolist() == tokens[: starts[-1]].tolist(), record
        if form == "chat":
            first_turn = {**record, "messages": record["messages"][:1]}
            assert fed(later, first_turn)[0].tolist() == tokens[: starts[0]].tolist(), record
        if form == "prompt":
            text = later.preprocessor.decode(tokens, skip_special_tokens=True)
            assert text == record["prompt"] + record["completion"]


@pytest.mark.parametrize("base", ["bytes", "prefix"])
def test_the_start_of_a_learned_text_has_its_tokens(train, base):
    starts = ["snow ", "snow:\n", "snow\n\n", "snow\n  "]
    samples, _, later = train("causal_lm", base, [{"text": f"{start}white", "prompt": "a"} for start in starts])
    for start, sample in zip(starts, samples, strict=True):
        (tokens,) = fed(later, {"text": start, "prompt": "a"})
        assert tokens.tolist() == sample[: len(tokens)].tolist()
        assert later.preprocessor.decode(tokens, skip_special_tokens=True) == start.removesuffix(" ")


@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("case", ["t5", "pairs", "tags", "masked"])
def test_padded_tasks_feed_what_evaluation_feeds(train, bases, case, side):
    kind, base, _, labels_of, *settings = tuning_kinds.CASES[case]
    config = bases / base / "tokenizer_config.json"
    config.write_text(json.dumps({**json.loads(config.read_text()), "truncation_side": side, "padding_side": side}))
    draw = random.Random(case)
    texts = [text + " [MASK]" * (case == "masked") + draw.choice(["", " ", "\n"]) for text in tuning_kinds.TEXTS]
    field, unlearned = {"t5": ("source", "text"), "tags": ("tokens", "words")}.get(case, ("text", "prompt"))
    records = [{field: text, **labels_of(text)} for text in texts]
    if case in ("t5", "pairs"):
        settings.append("data.max_tokens=7")
    if case == "masked":
        settings = ["data.mask_fraction=1e-9"]
    samples, task, later = train(kind, base, records, *settings)
    expected = task.collate(samples)[0]
    records = [{**record, unlearned: "h"} for record in records]
    scored = later.read_data(str(write_jsonl(Path("new.jsonl"), records)))
    torch.testing.assert_close(later.collate([scored[row] for row in range(len(records))])[0], expected)
    expected.pop("decoder_input_ids", None)
    torch.testing.assert_close(fed(later, *records) if case == "t5" else fed(later, *records)[0], expected)


def test_images_are_fed_as_in_evaluation(train):
    from PIL import Image

    draw = np.random.default_rng(0)
    files = [Path("images", name, f"{number}.png") for name in "ab" for number in range(3)]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(draw.integers(0, 256, (*draw.integers(9, 60, 2), 3), np.uint8)).save(file)
    _, _, later = train("image_classification", "vit", None, "data.path=images", "data.image_size=24")
    scored = later.read_data("images")
    inputs = fed(later, *files)[0]
    assert inputs["pixel_values"].shape == (6, 3, 24, 24)
    torch.testing.assert_close(inputs, later.collate([scored[row] for row in range(6)])[0])


def test_a_run_that_learned_chats_puts_each_prompt_into_the_template(train):
    (sample,), _, later = train("causal_lm", "bytes", [{"messages": CHAT, "prompt": "a"}], template="markers")
    asked = "<|user|>snow</s><|assistant|>"
    for given in (
        "snow",
        asked,
        CHAT,
        {"prompt": "snow"},
        {"text": "snow"},
        {"messages": CHAT, "prompt": "a", "text": "4"},
    ):
        assert prompt_text(later, given) == asked
    assert later.check_records(later.read_records("a.jsonl")) == (
        'a.jsonl: the field "messages" is read as in training, not "prompt"; see data.text',
    )
    for record in ({"prompt": "snow", "completion": "white"}, {"text": "a", "messages": CHAT}):
        assert torch.equal(later.read_data(str(write_jsonl(Path("b.jsonl"), [record])))[0], sample)
    assert 'b.jsonl: the field "prompt" is read, for lack of "messages"' in later.report
    assert (later.read_data(str(write_jsonl(Path("b.jsonl"), [{"text": "a white"}])))[0] >= 0).all()


def test_validation_data_and_mixes_are_read_by_the_learned_fields(train):
    write_jsonl(Path("b.jsonl"), [{"text": "a", "messages": CHAT}])
    (sample,), task, _ = train("causal_lm", "bytes", [{"messages": CHAT}], "data.test_path=b.jsonl", template="markers")
    assert torch.equal(task.datasets()[1][0], sample)
    Path("book.txt").write_text("a white snow\n")
    *_, later = train("causal_lm", "bytes", None, 'data.mix={"book.txt" = 1, "a.jsonl" = 1}', template="markers")
    assert prompt_text(later, "snow") == "<|user|>snow</s><|assistant|>"
    assert prompt_text(later, {"text": "snow"}) == "snow"


def test_the_template_of_the_job_also_applies_to_lines_of_a_text():
    settings = {"task.kind": "causal_lm", "data.source": "jsonl", "data.chat_template": "T", "model.pretrained": "m"}
    job = restored_job(JobRecord(path=Path("job.json"), settings=settings), [], "prompts.txt")
    assert (job.data.source, job.data.chat_template) == ("text", "T")


def test_a_tagger_has_no_perplexity_for_a_conll_file_that_ends_in_txt():
    settings = {"task.kind": "token_classification", "data.source": "conll", "model.pretrained": "m"}
    assert "perplexity" not in metrics_of(restored_job(JobRecord(Path("job.json"), settings), [], "test.txt"))


def test_a_run_without_layouts_keeps_its_tokens_and_prompts(train):
    record = {"prompt": "Answer: ", "completion": "white"}
    (sample,), task, later = train("causal_lm", "bytes", [record], is_released=True)
    assert "layouts" not in task.describe_model()
    assert torch.where(sample < 0, ~sample, sample)[:-1].tolist() == task.preprocessor("Answer: white")["input_ids"]
    assert prompt_text(later, {"prompt": "a", "messages": CHAT}) == "a"
    assert "tokenised apart" in str(train("causal_lm", "bytes", [record])[1].report)


def test_named_templates_survive_a_copy_of_the_base_without_subfolders(train, bases):
    _, task, _ = train("causal_lm", "bytes", [{"text": "a"}])
    task.preprocessor.chat_template = named = {"default": "D", "tool_use": "T"}
    task.preprocessor.save_pretrained("copy")
    for name in ("config.json", "model.safetensors"):
        Path("copy", name).symlink_to(bases / "bytes" / name)
    job = load_job(None, ["task.kind=causal_lm", "model.pretrained=copy", "data.path=a.jsonl"])
    saved = create_task(job).describe_model()
    Path("copy/additional_chat_templates/tool_use.jinja").unlink()
    assert create_task(job, saved=saved, is_resumed=True).preprocessor.chat_template == named


@pytest.mark.parametrize(
    ("kind", "base", "record", "expected"),
    [
        ("seq2seq", "t5", {"text": "a", "target": "{ c }"}, "40% of the tokens of the targets (4 of 10)"),
        ("seq2seq", "t5", {"text": "{ c }", "target": "a"}, "40% of the tokens of the inputs (4 of 10)"),
        ("masked_lm", "bert", {"text": "{ [UNK] }"}, "40% of the tokens of the targets"),
        ("text_classification", "bert", {"text": "{ c }"}, "40% of the tokens of the inputs"),
        ("token_classification", "bert", {"words": "{ c }", "tags": "X Y X"}, "40% of the tokens of the inputs"),
    ],
)
def test_unknown_tokens_are_named(train, kind, base, record, expected):
    records = [{**record, "label": label} for label in "xy"]
    for _ in ("tokenised", "from the cache"):
        _, task, later = train(kind, base, records)
        (note,) = [line for line in task.report if "unknown" in line]
        assert expected in note
        assert note.endswith("""'model.added_tokens=["{", "}"]'""")
    if "inputs" in expected:
        assert later.check_records(later.read_records("a.jsonl")) == (note,)
    assert "unknown" not in str(train(kind, base, records, shlex.split(note.rpartition("with ")[2])[0])[1].report)
    _, task, later = train(kind, base, records, "privacy.noise=1")
    later.datasets()
    assert "unknown" not in str(task.report + later.report)


def test_unknown_tokens_of_a_language_model(train, tmp_path):
    base = save_model(tmp_path / "gpt2", "gpt2")
    _, task, _ = train("causal_lm", base, [{"prompt": "w1 in ", "completion": "w2 out out w3"}])
    targets, inputs = [line for line in task.report if "unknown" in line]
    assert "targets (2 of 4)" in targets
    assert targets.endswith("""["out"]'""")
    assert "inputs (1 of 3)" in inputs


CONLL_2003 = "-DOCSTART- -X- O\n\na NN B-X\n# SYM O\n\n# SYM O\nb NN I-X\n"
CONLL_U = "".join(
    "# text = ab\n" + "".join(f"{cells}\t_\t_\t_\t_\t_\t_\n" for cells in ["1-2\tab\t_\t_", *rows]) + "\n"
    for rows in (["1\ta\t_\tB-X", "2\t#\t_\tO"], ["1\t#\t_\tO", "2\tb\t_\tI-X"])
)
TWO_COLUMNS = "a\tB-X\r\n#\tO\r\n\t\r\n#\tO\r\nb\tI-X"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.txt", CONLL_2003),
        ("eng.train", CONLL_2003),
        ("a.conllu", CONLL_U),
        ("a.tsv", TWO_COLUMNS),
        ("a.iob", TWO_COLUMNS),
    ],
    ids=lambda value: value[:9],
)
def test_conll_files_are_read(train, name, content):
    records = [{"words": ["a", "#"], "tags": ["B-X", "O"]}, {"words": ["#", "b"], "tags": ["O", "I-X"]}]
    Path(name).write_bytes(content.encode())
    samples, _, later = train("token_classification", "bert", None, f"data.path={name}")
    torch.testing.assert_close(samples, train("token_classification", "bert", records)[0])
    (block,) = later.read_records(name).blocks()
    assert [record.fields()["words"] for record in block] == [["a", "#"], ["#", "b"]]


def test_other_files_are_not_taken_for_conll(train):
    from hpctrain.pretrained.records import is_conll

    for content, source in [
        ("a b\nc d\n", "text"),
        ("a b\n\nc d\n", "text"),
        ('{"words": "a"}\n', "jsonl"),
        ("words\ttags\na\tX\n\n", "csv"),
    ]:
        Path("a.txt").write_text(content)
        assert not is_conll("a.txt", source, "")
    Path("a.txt").write_text("a X\n\nb Y\nc\n")
    with pytest.raises(DataError, match="line 4 has 1 columns, but the first word has 2"):
        train("token_classification", "bert", None, "data.path=a.txt")
