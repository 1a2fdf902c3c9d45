"""Labels become what they mean, or are refused."""

import json

import numpy as np
import pytest
from support.tiny_pretrained import write_jsonl
from support.tuning_kinds import prepare, save_model, settings_of

from hpctrain.errors import DataError, InputError
from hpctrain.job.load import load_job
from hpctrain.pretrained import labels
from hpctrain.preview.content import preview_of
from hpctrain.train.tasks.find_task import create_task


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["1", "2", "3"], labels.ONE_CLASS),
        (["[removed]", "kept", "2.5"], labels.ONE_CLASS),
        (["1", "2.5", "n/a"], labels.REGRESSION),
        (["0", "1e-05"], labels.REGRESSION),
        (["[0.5, 1]"], labels.REGRESSION),
        (["[0.0, 1.0]"], labels.MULTI_LABEL),
        (["[]", "a"], labels.MULTI_LABEL),
    ],
)
def test_the_labels_show_the_problem(words, problem):
    assert labels.infer_problem(words) == problem


@pytest.mark.parametrize("text", ['["a b", "c"]', "['a b', 'c']", "['a b'\n 'c']"])
def test_lists_are_read_as_programs_write_them_into_cells(text):
    assert labels.list_in(text) == ["a b", "c"]


def test_flags_are_told_from_numbers_of_classes():
    assert labels.label_sets(["[0, 1, 1]"], "a", 0) == ({"[0, 1, 1]": ["1", "2"]}, ["0", "1", "2"])
    assert labels.label_sets(["[0, 1]"], "a", 3)[0] == {"[0, 1]": ["0", "1"]}
    with pytest.raises(DataError, match="equally many flags"):
        labels.label_sets(["[0, 1, 1]", "[0, 1]"], "a", 0)


@pytest.fixture
def task_of(tmp_path):
    save_model(tmp_path / "model", "bert")

    def create(records, *settings, case="values", saved=None):
        write_jsonl(tmp_path / "a.jsonl", records)
        job = load_job(None, [*settings_of(tmp_path, case), "data.test_fraction=0", *settings])
        return create_task(job, saved=saved, is_resumed=bool(saved))

    return create


def labelled(*values):
    return [{"text": "a", "label": value} for value in values]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "settings", "message"),
    [
        (("good", "bad", "BAD"), (), "differ only in case"),
        (("good", "bad", "n/a"), (), "missing value"),
        ((0, 1, float("nan")), (), "missing value"),
        ((0.5, 1, float("nan")), (), "needs numbers"),
        (("0,5", "1,5"), (), "such as 3.7"),
        ((["a"], "b"), (), "need lists"),
        (([0.5, 1], [2]), (), "others have 2"),
        ((0.5, 1), ("training.class_weights=[1]",), "is a regression"),
        (("b", "a"), ("training.class_weights=[1]",), "in this order"),
        ((0.5, 1), ("data.split=stratified", "data.test_fraction=0.5"), "one class for each"),
        ((0, 1), ("task.kind=masked_lm", "training.loss=mse"), "takes auto"),
        ((0, 1), ("task.kind=masked_lm", "parallel.domain=2"), "parallel.domain does not work"),
        ((0, 1), ("task.kind=seq2seq", "parallel.pipeline=2"), "parallel.pipeline does not work"),
    ],
)
def test_doubtful_labels_and_settings_are_refused(task_of, values, settings, message):
    with pytest.raises(InputError, match=message):
        task_of(labelled(*values), *settings).datasets()


@pytest.mark.slow
@pytest.mark.parametrize("classes", [["BAD", "NaN", "bad"], ["0.5", "1.5"], ["['a']", "['b']"]])
def test_such_classes_are_kept_by_a_resumed_run_or_on_request(task_of, classes):
    records = labelled(*classes)
    for task in (task_of(records, saved={"classes": classes}), task_of(records, "training.loss=cross_entropy")):
        assert [number for _, number in task.datasets()[0]] == [*range(len(classes))]
        assert task.state_dict() == {"classes": classes}


@pytest.mark.slow
def test_a_model_keeps_the_order_of_its_classes_in_another_case(task_of):
    task = task_of(labelled("negative", "positive"))
    task.config.id2label = {0: "POSITIVE", 1: "NEGATIVE"}
    assert [number for _, number in task.datasets()[0]] == [1, 0]


@pytest.mark.slow
def test_each_word_keeps_its_tag(task_of):
    record = {"words": ["ax", "\u200b", "b", "c", "d"], "tags": ["X", "Y", -100, "X", "Y"]}
    task = task_of([record], "data.max_tokens=7", case="tags")
    assert task.datasets()[0][0][1].tolist() == [-100, 0, -100, 1, -100, 0, -100]
    assert "1 texts reach" in task.report[-1]
    with pytest.raises(DataError, match="has 8 tokens"):
        task.collate_records(task.as_records([record["words"]]))
    with pytest.raises(DataError, match="line 1 has 5 words, but 1 tags"):
        task_of([{**record, "tags": ["X"]}], case="tags").datasets()


@pytest.mark.slow
def test_masks_change_with_the_epoch_only_in_training(task_of):
    from hpctrain.run.loading.local_reader import SampleRequest
    from hpctrain.run.loading.torch_reader import SampleReader

    def masks(samples, rows, epoch):
        reader = SampleReader(samples, list, seed=0, rank=0)
        return reader.read_here(SampleRequest([np.array(rows)], epoch))[0][-1][1].tolist()

    train, test = task_of([{"text": "a b " * 20}] * 4, "data.test_fraction=0.5", case="masked").datasets()
    assert masks(train, [1], 0) == masks(train, [0, 1], 0) != masks(train, [1], 1)
    assert masks(test, [1], 0) == masks(test, [0, 1], 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "learned"),
    [
        ("masked", '"a", "b"'),
        ("t5", '"[CLS] a [SEP]"'),
        ("tags", '"a" SHORT, "b" SHORT'),
        ("pairs", "1"),
        ("labels", "a, b"),
        ("values", "0"),
    ],
)
def test_the_preview_shows_what_is_learned(tmp_path, case, learned):
    prepare(tmp_path, case)
    settings = ["data.test_fraction=0", *["data.mask_fraction=1"] * (case == "masked")]
    preview = preview_of(load_job(None, [*settings_of(tmp_path, case), *settings]))
    assert preview.draws[0][0].parts[-1] == ("learned", learned)
    assert not preview.column_use.unused


@pytest.mark.slow
def test_images_may_become_patches_and_have_class_weights(tmp_path):
    import torch
    import transformers as hf
    from PIL import Image

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = hf.Siglip2Config(text_config=sizes, vision_config=sizes)
    hf.AutoModelForImageClassification.from_config(config).save_pretrained(tmp_path / "model")
    (getattr(hf, "Siglip2ImageProcessorPil", None) or hf.Siglip2ImageProcessor)().save_pretrained(tmp_path / "model")
    for colour, size in {"red": (40, 30), "blue": (1, 9)}.items():
        (tmp_path / "images" / colour).mkdir(parents=True)
        Image.new("RGB", size, colour).save(tmp_path / "images" / colour / "1.png")
    settings = [f"model.pretrained={tmp_path}/model", f"data.path={tmp_path}/images", "data.test_fraction=0"]
    task = create_task(load_job(None, ["task.kind=image_classification", "training.class_weights=[1,3]", *settings]))
    samples = task.datasets()[0]
    batch = task.collate([samples[0], samples[1]])
    outputs = task.model()(**batch[0])
    expected = torch.nn.functional.cross_entropy(outputs.logits, batch[1], torch.tensor([1.0, 3.0]))
    torch.testing.assert_close(task.loss(outputs, batch).sum() / task.weights(batch)["loss"].sum(), expected)
    assert "patches" in task.describe_sample(samples[0]).parts[0][1]


@pytest.mark.slow
def test_an_answer_gets_the_end_token_that_its_tokenizer_omits(tmp_path):
    prepare(tmp_path, "t5")
    path = tmp_path / "model" / "tokenizer.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "post_processor": None}))
    preview = preview_of(load_job(None, [*settings_of(tmp_path, "t5"), "data.test_fraction=0"]))
    assert preview.draws[0][0].parts[-1] == ("learned", '"a [SEP]"')
