from hpctrain.layout.schedules.gpipe_1f1b import accumulate, gpipe, one_forward_one_backward
from hpctrain.layout.schedules.instructions import Backward, Forward, Reduce


def test_accumulation_is_forward_and_backward_of_one_after_the_other() -> None:
    expected = (Forward(0, 0), Backward(0, 0), Forward(0, 1), Backward(0, 1), Reduce(0))
    assert accumulate(2).instructions == (expected,)


def test_pipelines_of_one_stage_accumulate() -> None:
    assert gpipe(1, 3) == one_forward_one_backward(1, 3) == accumulate(3)


def test_gpipe_runs_all_forward_passes_first() -> None:
    expected = (Forward(1, 0), Forward(1, 1), Backward(1, 0), Backward(1, 1), Reduce(1))
    assert gpipe(2, 2).instructions[1] == expected


def test_one_forward_one_backward() -> None:
    """Figure 4 of Narayanan et al. 2021, the last three of four stages, with three micro-batches."""
    assert [_letters(program) for program in one_forward_one_backward(4, 3).instructions] == [
        "F0 F1 F2 B0 B1 B2 R",
        "F0 F1 F2 B0 B1 B2 R",
        "F0 F1 B0 F2 B1 B2 R",
        "F0 B0 F1 B1 F2 B2 R",
    ]


def _letters(program: tuple) -> str:
    return " ".join(f"{type(each).__name__[0]}{getattr(each, 'micro_batch', '')}" for each in program)
