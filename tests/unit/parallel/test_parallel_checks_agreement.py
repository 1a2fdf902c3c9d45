from hpctrain.parallel.checks.agreement import difference


def test_many_sides_and_many_names_are_cut_short() -> None:
    names = ["vocabulary", "head", "bias", "scale", "shift"]
    told = difference([{(name, "shape"): f"({rank // 2},)" for name in names} for rank in range(21)])
    assert ": rank 20: vocabulary is (10,), ranks 0-1: (0,), ranks 2-3: (1,), " in told
    assert "ranks 12-13: (6,), ... (also head, bias, scale, ...). A size" in told


def test_the_fewest_ranks_come_first() -> None:
    told = difference([{("lr", "value"): words} for words in ["0.1", "0.2", "0.1", "0.1"]])
    assert told.endswith(": rank 1: lr is 0.2, ranks 0, 2-3: 0.1")
