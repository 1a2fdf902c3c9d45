"""The peer of `finetune` divides its batches as evenly as the job."""

from benchmarks.finetune.chats import balanced


def test_each_step_keeps_its_chats_and_ranks_get_equal_tokens():
    rows = [{"input_ids": [0] * length} for length in (9, 8, 1, 2, 3, 4, 6, 5)]
    assert [len(row["input_ids"]) for row in balanced(rows, num_ranks=2, batch=2)] == [9, 1, 8, 2, 6, 3, 5, 4]
