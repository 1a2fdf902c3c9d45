"""Each part of a record is learned, given, named in a note, or refused. Also mixes, and packs of whole records."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.tiny_pretrained import TEMPLATE, VOCABULARY, save_model, texts, write_jsonl

from hpctrain import load_job
from hpctrain.errors import DataError, SettingsError
from hpctrain.job.record import JobRecord, read_record
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.train.tasks.find_task import create_task

pytestmark = pytest.mark.slow

ASK = {"role": "user", "content": "w1"}
ANSWER = {"role": "assistant", "content": "w2"}
FUNCTION = {"name": "w7", "arguments": '{"w8": "w9"}'}
CALL = {"role": "assistant", "tool_calls": [{"type": "function", "function": FUNCTION}]}
ASKED = "(<user>) (w1) (<end>) (<assistant>)"
WITH_CALLS = TEMPLATE.replace(
    "<end>",
    "{% for c in m.tool_calls %}{{ c.function.name }} "
    "{% for k, v in c.function.arguments.items() %}{{ k }} {{ v }} {% endfor %}{% endfor %}<end>",
)
MIX = 'data.mix={"chats.jsonl" = 3, "books" = 1}'


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("llama"), "llama")


@pytest.fixture
def task_of(model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def create(records, *settings, template=""):
        given = {"task.kind": "causal_lm", "model.pretrained": model, "data.cache_dir": "c", "data.test_fraction": 0}
        if records:
            given["data.path"] = write_jsonl(Path("a.jsonl"), records)
        if template:
            given["data.chat_template"] = json.dumps(template)
        given.update(setting.split("=", 1) for setting in settings)
        return create_task(load_job(None, [f"{name}={value}" for name, value in given.items()]))

    return create


def shown(samples):
    """Tokens that are not learned are in brackets."""
    return [" ".join(VOCABULARY[n] if n >= 0 else f"({VOCABULARY[~n]})" for n in row.tolist()) for row in samples]


@pytest.mark.parametrize(
    "record",
    [
        {"conversations": [{"from": "human", "value": "w1"}, {"from": "gpt", "value": "w2"}]},
        {"instruction": "w1", "input": "", "output": "w2"},
        {"messages": json.dumps([ASK, ANSWER])},
        {"messages": [{**ASK, "content": [{"type": "text", "text": text} for text in "w1"]}, ANSWER]},
    ],
)
def test_formats_give_the_same_sample_and_prompt(task_of, record):
    task = task_of([record])
    assert shown(task.datasets()[0]) == [f"{ASKED} w2 <end>"]
    assert shown(task.collate_records(task.as_records([record]))) == ["<user> w1 <end> <assistant>"]
    assert "not used" not in str(task.report)


def test_alpaca_with_and_without_a_template(task_of):
    task = task_of([{"system": "w0", "instruction": "w1", "input": "w3", "output": "w2"}])
    assert shown(task.datasets()[0]) == ["(<unk>) (w0) (<end>) (<user>) (w1) (w3) (<end>) (<assistant>) w2 <end>"]
    task.preprocessor.chat_template = None
    assert shown(task.datasets()[0])[0].replace("(<unk>) ", "") == "(<s>) (w0) (w1) (w3) w2 </s>"


@pytest.mark.parametrize(
    ("record", "legacy", "expected"),
    [
        ({"text": "<s> w1 </s>"}, "<s> <s> w1 </s>", "<s> w1 </s>"),
        (
            {"messages": [ASK, {**ANSWER, "weight": 0}, ASK, ANSWER]},
            f"{ASKED} w2 <end> {ASKED} w2 <end>",
            f"{ASKED} (w2) (<end>) {ASKED} w2 <end>",
        ),
    ],
)
def test_only_legacy_runs_keep_their_tokens_in_a_shared_cache(task_of, record, legacy, expected):
    assert read_record(Path("job.json"), '{"task": {"kind": "causal_lm"}}').job().data.legacy_records
    assert shown(task_of([record], "data.earlier_readers=[records]").datasets()[0]) == [legacy]
    assert shown(task_of([record]).datasets()[0]) == [expected]


@pytest.mark.parametrize("call", [CALL, {"from": "function_call", "value": json.dumps(FUNCTION)}])
def test_calls_are_learned_also_if_the_last_turn_looks_different(task_of, call):
    template = WITH_CALLS.replace("> {{", "> {{ 'w5' if loop.last and m.role != 'user' }} {{")
    task = task_of([{"messages": [ASK, call, ASK, call]}], template=template)
    assert shown(task.datasets()[0]) == [f"{ASKED} w7 w8 w9 <end> {ASKED} w5 w7 w8 w9 <end>"]


def test_calls_in_parquet_keep_their_own_arguments(task_of):
    import pyarrow.parquet

    calls = [{**CALL, "tool_calls": [{"name": "w7", "arguments": {key: "w9"}}]} for key in ("w3", "w4")]
    pyarrow.parquet.write_table(pyarrow.table({"messages": [[ASK, call] for call in calls]}), "a.parquet")
    task = task_of([], "data.path=a.parquet", template=WITH_CALLS)
    assert shown(task.datasets()[0]) == [f"{ASKED} w7 {key} w9 <end>" for key in ("w3", "w4")]


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([ASK, CALL], "leaves out a tool call of message 2"),
        ([{**ASK, "role": "system"}, ASK, ANSWER], r"leaves out message 1 \(system\)"),
        ([ASK, {**ANSWER, "weight": 0.5}], "use 0 or 1"),
        ([{**ASK, "content": [{"type": "image_url"}]}, ANSWER], "only texts are read"),
        ([ASK, {**ANSWER, "tool_calls": [3]}], "a list of objects"),
    ],
)
def test_what_cannot_be_learned_is_refused(task_of, messages, reason):
    task = task_of([{"messages": messages}], template=TEMPLATE.replace("messages", "messages if m.role != 'system'"))
    with pytest.raises(DataError, match=f"a.jsonl, line 1: .*{reason}"):
        task.datasets()


def test_unused_parts_of_any_record_are_named_also_from_the_cache(task_of):
    rich = {"messages": [ASK, {**ANSWER, "thinking": "w1", "train": False}], "tools": [{"name": "w1"}], "id": 0}
    for _ in range(2):
        task = task_of([{"messages": [ASK, ANSWER]}, rich, rich])
        task.datasets()
        assert task.report[0].endswith(
            '"train" of messages (2), reasoning that the chat template leaves out (2), the field "id" (2), '
            "tools that the chat template leaves out (2)"
        )


def test_the_cache_knows_the_side_on_which_texts_are_cut(task_of):
    for side, kept in {"right": "<s> w1", "left": "<s> w2"}.items():
        records = [{"text": "w1 w2", "label": label} for label in "ab"]
        task = task_of(records, "task.kind=text_classification", "data.max_tokens=2")
        task.preprocessor.truncation_side = side
        assert shown(task.datasets()[0][0][:1]) == [kept]


def test_a_long_record_has_the_tokens_of_its_whole_text(task_of):
    tasks = [task_of([{"text": "w123 " * 120_000}], f"data.earlier_readers=[{name}]") for name in ("records", "")]
    for task in tasks:
        task.datasets()
    assert tasks[0].fingerprint == tasks[1].fingerprint


@pytest.mark.parametrize("split", [(), ("data.split=group", "data.split_column=user")])
def test_packs_have_the_whole_records_of_their_side(task_of, split):
    records = [{"text": text, "user": len(text)} for text in ["w1 " * 50, *texts(60)]]
    plain = task_of(records, "data.test_fraction=0.3", *split).datasets()
    task = task_of(records, "data.test_fraction=0.3", "data.packing=apart", *split)
    for packs, rows in zip(task.datasets(), plain, strict=True):
        assert [text for pack in packs for text in shown(pack)] == shown(rows)
        assert max(sum(map(len, pack)) for pack in packs) <= 32
        assert len(packs) < len(rows) / 2
        assert len(task.describe_sample(packs[1]).parts) == 2 * len(packs[1])


@pytest.mark.parametrize(
    ("packing", "place"), [("apart", "record 10 to record 19"), ("true", "the text that begins at token 32")]
)
def test_a_packed_sample_is_traced_to_the_corpus(task_of, packing, place):
    task = task_of([{"text": "w1"}] * 30, f"data.packing={packing}")
    assert task.name_sample(task.datasets()[0], 1) == f"a.jsonl, {place} (from 0)"


@pytest.fixture
def corpora(task_of):
    write_jsonl(Path("chats.jsonl"), [{"messages": [ASK, {**ANSWER, "content": f"w{n}"}]} for n in range(10)])
    Path("books").mkdir()
    Path("books/a.txt").write_text("".join(f"w{n}\n" for n in range(20)))


@pytest.mark.usefixtures("corpora")
def test_a_mix_holds_out_before_it_repeats(task_of):
    settings = "data.test_fraction=0.2", "data.packing=false"
    task = task_of([], MIX, *settings)
    train, test = map(shown, task.datasets())
    assert (len(train), sum(ASKED in text for text in train), len({*train}), len(test)) == (64, 48, 24, 6)
    assert {*train}.isdisjoint(test)
    assert "chats.jsonl is 75.0% of the mix: 8 samples, 6.00 times in an epoch" in task.report
    mix = task.datasets()[0]
    for index, text in enumerate(train):
        path, word = "chats.jsonl" if ASKED in text else "books", text.split()[-2]
        assert task.name_sample(mix, index) == f"{path}, record {word[1:]} (from 0)"
    Path("chats.jsonl").write_text(Path("chats.jsonl").read_text().replace("w9", "w99"))
    changed = task_of([], MIX, *settings)
    changed.datasets()
    assert changed.fingerprint["tokens"] != task.fingerprint["tokens"]
    assert len(task.read_data("chats.jsonl")) == 10


@pytest.mark.usefixtures("corpora")
def test_a_mix_leaves_out_a_test_file_in_one_of_its_folders(task_of):
    Path("books/test.txt").write_text("w500\n")
    train, test = map(shown, task_of([], MIX, "data.test_path=books/test.txt").datasets())
    assert test == ["<s> w500 </s>"]
    assert "w500" not in str(train)


@pytest.mark.usefixtures("corpora")
def test_a_mix_is_found_after_a_move(tmp_path):
    record = JobRecord(tmp_path / "run/job.json", {"data.mix": {"/gone/books": 2}})
    assert with_present_paths(record).settings["data.mix"] == {str(tmp_path / "books"): 2}


@pytest.mark.usefixtures("corpora")
@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("data.path=books", "omit one of them"),
        ("data.shuffle=false", "unmixed"),
        ("privacy.noise=1", "it repeats records"),
        ("data.mix={books=0}", "above 0"),
        ("data.mix={book=1}", "no such file"),
        ('data.mix={books=1,"books/a.txt"=1}', "twice"),
        ("task.kind=text_classification", "only works with"),
    ],
)
def test_mixes_that_are_refused(task_of, setting, reason):
    with pytest.raises(SettingsError, match=reason):
        task_of([], MIX, setting)


def test_images_in_linked_folders_are_read(tmp_path):
    for name in ("all/cat/_DSC1.png", "all/cat/.2.png", "all/dog/1.png", "storage/1.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "all/dog/more").symlink_to(tmp_path / "storage")
    given = ["task.kind=image_classification", f"model.pretrained={save_model(tmp_path / 'vit', 'vit')}"]
    given += [f"data.path={tmp_path / 'all'}", "data.test_fraction=0"]
    for name, count in {"": 3, "records": 2}.items():
        assert len(create_task(load_job(None, [*given, f"data.earlier_readers=[{name}]"])).datasets()[0]) == count
