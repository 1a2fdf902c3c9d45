"""What a call states tells folds apart, in no history of an operator are they swapped, and looking disturbs nothing."""

from hashlib import sha256
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from support.histories.machine import check_histories
from support.histories.scripts import ScriptOperator

from hpctrain.adopt.call_data import describe_data
from hpctrain.adopt.call_labels import train_label
from hpctrain.adopt.call_place import present_place

torch = pytest.importorskip("torch")
data = torch.utils.data


@pytest.mark.parametrize(("number", "histories"), [(0, 40), pytest.param(1, 1000, marks=pytest.mark.slow)])
def test_each_fold_ends_with_the_result_of_its_data(number, histories):
    assert check_histories(ScriptOperator, number, histories, 5) >= histories


def test_a_fold_that_may_have_taken_the_place_of_another_gets_a_warning():
    plan = {"skips": "begun", "is_unseeded": True, "folders": "shared", "loop": "counter_of_those_left"}
    operator = ScriptOperator()
    try:
        operator.begin(plan=plan, fate={"signal": "SIGKILL", "after": 2})
        operator.start_again(fate={"signal": "SIGUSR1", "after": 1})  # only b is left, and saves a step
        assert not operator.is_warned_of_swap
        operator.remove_the_files_of_a_fold(fate={"signal": "SIGUSR1", "after": 1}, name="a")  # only a is left
        assert operator.is_warned_of_swap
    finally:
        operator.teardown()


def test_a_label_of_format_1_is_known_in_place_and_after_a_move():
    run = Mock(start_folder=Path("/moved"), dir=Path("/moved/run"))
    run.session.world.ranks.once = lambda work: work()
    run.loaded.record.working_directory = "/project"
    arguments = Mock(output_dir="/moved/fold1", seed=42, learning_rate=0.1)
    label = train_label(run, Mock(args=arguments, model=Folds(0), train_dataset=None, eval_dataset=None))
    for part, folder in (("format_1", "/moved/fold1"), ("format_1_before_move", "/project/fold1")):
        assert label[part] == sha256(repr(["Folds", folder, 42, 0.1]).encode()).hexdigest()


class Files(data.Dataset):
    def __init__(self, names, rank=0):
        self.names = names
        self.rank = rank

    def __getitem__(self, index):
        pytest.fail("it may draw random numbers, or open a file")

    def __len__(self):
        return len(self.names)


class Folds:
    def __init__(self, part):
        self.part = part

    def train_dataloader(self):
        pytest.fail("it may prepare the data")


@pytest.mark.parametrize(
    "data_of",
    [
        lambda fold: data.DataLoader(data.Subset(Files(["a"] * 900), np.delete(np.arange(900), 400 + fold).tolist())),
        lambda fold: data.DataLoader(Files(["a"] * 9), sampler=data.SubsetRandomSampler(np.arange(4) + fold)),
        lambda fold: data.TensorDataset(torch.full((2**11, 2**10), fold, dtype=torch.bfloat16)),
        lambda fold: {"images": data.ConcatDataset([Files(np.array([f"{fold}.png"], object))])},
        lambda fold: [{"input_ids": [1, fold]}],
        Folds,
    ],
)
def test_the_data_of_folds_differ(data_of):
    first, again, second = (describe_data(data_of(fold), str) for fold in (0, 0, 1))
    assert first == again != second


def test_ranks_batches_streams_and_training_do_not_count():
    assert describe_data(data.DataLoader(Files(["a"], 0), 1), str) == describe_data(
        data.DataLoader(Files(["a"], 1), 2), str
    )
    stream = iter(range(3))
    assert describe_data(stream, str) is None
    assert next(stream) == 0
    module = Folds(0)
    before = describe_data(module, str)
    module.history = [0.5]
    assert describe_data(module, str) == before


def places_of(source, tmp_path):
    places = []
    (file := tmp_path / "script.py").write_text(source)
    variables = {"__name__": "__main__", "fit": lambda: places.append(present_place()), "arrays": [np.ones(2)] * 2}
    exec(compile(source, file, "exec"), variables)
    return places


@pytest.mark.parametrize(
    ("source", "values"),
    [
        ("for index, rate in enumerate([0.1, 0.2]):\n    fit()", [[0.1], [0.2]]),
        ("for index, array in enumerate(arrays):\n    fit()", [[0], [1]]),
        ("def main():\n    [fit() for name in 'ab']\nmain()", [["a"], ["b"]]),
        ("done, total = 0, 2\nwhile done < total:\n    fit()\n    done += 1", [[0], [1]]),
        ("def train(fold, num_folds=2):\n    fit()\nlist(map(train, [0, 1]))", [[0], [1]]),
        ("for fold in range(2):\n    pass\nfit()", [[]]),
    ],
)
def test_the_values_of_loops(source, values, tmp_path):
    places = places_of(source, tmp_path)
    assert [place.values for place in places] == values
    assert not any(place.repeats for place in places)


@pytest.mark.parametrize(
    ("loop", "repeats"),
    [
        ("for array in splitter.split():\n    fit()", "in order"),
        ("for array in splitter.split():\n    if array.any():\n        fit()", "unknown"),
        ("for array in arrays:\n    fit()", "unknown"),
    ],
)
def test_loops_without_values(loop, repeats, tmp_path):
    assert places_of(f"class splitter:\n    split = lambda: arrays\n{loop}", tmp_path)[0].repeats == repeats


def test_both_branches_of_a_resume_are_one_place(tmp_path):
    source = "for resumes in (False, True):\n    if resumes:\n        fit()\n    else:\n        fit()\nfit()"
    first, second, other = (place.lines for place in places_of(source, tmp_path))
    assert first == second != other
