"""Scripts are composed of loops as people write them, stopped at every step, and compared with plain torch."""

import json
import random
import re
import signal
import sys
from collections import deque
from contextlib import suppress
from functools import partial
from importlib.util import module_from_spec, spec_from_file_location
from itertools import chain, cycle, islice
from textwrap import indent
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler

import hpctrain
from hpctrain.checkpoint import manifest
from hpctrain.errors import ModelError
from hpctrain.run.following import save_places

QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false")

pytestmark = pytest.mark.most_ranks(2)


def forever(loader):
    while True:
        yield from loader


def prefetch(batches, depth):
    queue = deque()
    for batch in batches:
        queue.append(batch)
        if len(queue) > depth:
            yield queue.popleft()
    yield from queue


class Renewing:
    def __init__(self, loader):
        self.loader, self.batches = loader, iter(loader)

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return next(self.batches)
        except StopIteration:
            self.batches = iter(self.loader)
            return next(self.batches)


class Preloading:
    def __init__(self, batches):
        self.batches = iter(batches)
        self.following = next(self.batches, None)

    def __iter__(self):
        return self

    def __next__(self):
        if self.following is None:
            raise StopIteration
        batch, self.following = self.following, next(self.batches, None)
        return batch


ONE_PASS = ["{}", "prefetch({}, 1)", "prefetch({}, 2)", "Preloading({})"]
ENDLESS = ["forever({})", "Renewing({})", "cycle({})", "prefetch(forever({}), 2)", "Preloading(forever({}))"]
SET_UPS = ["pass", "next(iter(a))", "s.evaluate(a)", "s.lower_rate()"]

# `a` and `b` are loaders of 4 batches. Each loop makes 8 steps, and ends at the step `end`.
LOOPS = {
    "epochs": """
for epoch in run.epochs(2):
    s.lower_rate()
    for batch in {pass_a}:
        s.train(batch)
    s.evaluate(b)
""",
    "own epochs": """
for epoch in range(2):
    for batch in {pass_a}:
        s.train(batch)
    s.lower_rate()
""",
    "one line": """
for epoch in range(2):
    for batch in a: s.train(batch)
""",
    "tracked epochs": """
for epoch in range(s.state.setdefault(end, 0), 2):
    for batch in a:
        s.train(batch)
    s.state[end] = epoch + 1
""",
    "two passes": """
other = {endless_b}
for epoch in run.epochs(1):
    for batch in a:
        s.train(batch, next(other))
    for batch in a:
        s.train(batch)
""",
    "chain": """
for epoch in run.epochs(1):
    for batch in chain(a, b):
        s.train(batch)
""",
    "zip": """
for epoch in run.epochs(2):
    for first, second in zip(a, {endless_b}):
        s.train(first, second)
""",
    "iterator of each epoch": """
for epoch in run.epochs(4):
    batches = {endless_a}
    for _ in range(2):
        s.train(next(batches))
""",
    "fixed steps": """
batches = {endless_a}
for epoch in run.epochs(4):
    for _ in range(2):
        s.train(next(batches))
""",
    "islice": """
for epoch in run.epochs(4):
    for batch in islice(a, 2):
        s.train(batch)
""",
    "enumerate": """
for epoch in run.epochs(2):
    for number, batch in enumerate(a):
        s.train(batch * number)
""",
    "steps with a batch": """
for epoch in run.epochs(1):
    for batch in a:
        for factor in (1, 2):
            s.train(batch * factor)
""",
    "two steps": """
for epoch in run.epochs(1):
    for batch in {pass_a}:
        s.train(batch)
        s.train(-batch)
""",
    "groups": """
for epoch in run.epochs(4):
    group = []
    for batch in a:
        group.append(batch)
        if len(group) == 2:
            s.train(*group)
            group = []
""",
    "turns": """
sources = [{endless_a}, {endless_b}]
for step in run.steps(end):
    s.train(next(sources[step % 2]))
""",
    "evaluations": """
batches = {endless_a}
for step in run.steps(end):
    if step % 3 == 2:
        s.state["score"] += s.evaluate(a)
    s.train(next(batches))
""",
    "renewed": """
batches = iter(a)
for step in run.steps(end):
    batch = next(batches, None)
    if batch is None:
        batches = iter(a)
        batch = next(batches)
    s.train(batch)
""",
    "read at the end": """
batches = forever(a)
batch = next(batches)
for step in run.steps(end):
    s.update(batch)
    batch = next(batches)
    s.step()
""",
    "read after the step": """
for epoch in run.epochs(2):
    batches = iter({pass_a})
    batch = next(batches, None)
    while batch is not None:
        s.train(batch)
        batch = next(batches, None)
""",
    "zip with steps": """
for step, batch in zip(run.steps(end), {endless_a}):
    s.train(batch)
""",
    "while": """
batches = {endless_a}
while run.num_steps < end:
    s.train(next(batches))
""",
    "break": """
batches = {endless_a}
for _ in range(99):
    if run.num_steps >= end:
        break
    s.train(next(batches))
""",
}

# Other spellings of a name in the loops: the lines that define it, and what replaces it.
SPELLINGS = {
    "run": [
        ("job = run", "job"),
        ("", "s.run"),
        ("context = dict(job=run)", "context['job']"),
        ("job, run = run, SimpleNamespace(num_steps=0)", "job"),
    ],
    "s.train": [
        ("train = s.train", "train"),
        ("", "getattr(s, 'train')"),
        ("train = partial(Script.train, s)", "train"),
        ("train = lambda *batches: s.train(*batches)", "train"),
        ("def train(*batches):\n    s.update(*batches)\n    s.step()\n    return len(batches)", "train"),
    ],
    "cycle": [("repeated = cycle", "repeated")],
    "islice": [("take = islice", "take")],
    "enumerate": [("numbered = enumerate", "numbered")],
    "iter": [("begin = iter", "begin")],
}


class Plain:
    epochs, loader, mean, num_steps = range, DataLoader, staticmethod(torch.mean), 0

    def steps(self, number):
        return range(self.num_steps, number)

    def track(self, **_):
        pass

    def step(self):
        self.num_steps += 1


class Script:
    def __init__(self, run, stops=(), shuffle=False, size=13):
        self.run, self.stops, self.shuffle, self.size = run, stops, shuffle, size
        self.state = {"score": 0.0}
        run.track(state=self.state)
        self.new_model()

    def new_model(self):
        torch.manual_seed(0)
        self.model = torch.nn.Linear(3, 2).double()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05, momentum=0.5)
        if not isinstance(self.run, Plain):
            hpctrain.distribute(self.model, self.optimizer, group=self.run.world)
        self.run.track(model=self.model, optimizer=self.optimizer)

    def loaders(self):
        """With 13 samples, the last batch has none for a second rank."""
        points = torch.arange(6 * self.size, dtype=torch.float64).reshape(2, -1, 3).square().sin()
        if self.shuffle == "by a sampler":
            samplers = [RandomSampler(part, generator=torch.Generator().manual_seed(1)) for part in points]
            return [self.run.loader(sampler.data_source, 4, sampler=sampler) for sampler in samplers]
        return [self.run.loader(part, 4, self.shuffle) for part in points]

    def draw(self):
        return torch.rand(4, 3, dtype=torch.float64)

    def lower_rate(self):
        self.optimizer.param_groups[0]["lr"] *= 0.9

    def evaluate(self, loader):
        return sum(self.run.mean(self.model(batch)).item() for batch in loader)

    def update(self, *batches):
        self.optimizer.zero_grad()
        sum(self.run.mean((self.model(batch) - 1) ** 2) for batch in batches).backward()
        self.optimizer.step()

    def step(self):
        if self.run.num_steps + 1 in self.stops:
            signal.raise_signal(signal.SIGUSR1)
        self.run.step()

    def train(self, *batches):
        self.update(*batches)
        self.step()

    def train_twice(self, batch):
        self.train(batch)
        self.train(-batch)

    def result(self):
        return self.run.num_steps, self.state["score"], self.model.weight.detach()


def compose(draw, names):
    parts = ["a, b = s.loaders()", "end = 0"]
    for name in names:
        wrapped = {
            f"{kind}_{loader}": draw.choice(wrappers).format(loader)
            for kind, wrappers in (("pass", ONE_PASS), ("endless", ENDLESS))
            for loader in "ab"
        }
        set_up = draw.choice(SET_UPS[:3] if name in ("while", "break") else SET_UPS)
        new = draw.choice(["pass", "s.new_model()", "a, b = s.loaders()"])
        parts += [new, set_up, "end += 8", LOOPS[name].format(**wrapped)]
        if name in ("while", "break"):  # the run does not see this loop end, and so not whether its iterator goes on
            parts.append("a, b = s.loaders()")
    return "\n".join(parts)


def respell(draw, body):
    for name, spellings in SPELLINGS.items():
        definition, spelling = draw.choice(spellings)
        body = definition + "\n" + re.sub(rf"\b{re.escape(name)}\b", spelling, body)
    return body


@pytest.fixture
def as_function(tmp_path, monkeypatch):
    """The run reads the source of a script, so that has to be a file."""

    def load(body):
        path = tmp_path / "composed.py"
        print(body)
        path.write_text(f"def main(run, s):\n{indent(body, '    ')}\n    return s.result()\n")
        spec = spec_from_file_location("composed", path)
        module = module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "composed", module)
        helpers = (forever, prefetch, Renewing, Preloading, Script, SimpleNamespace, chain, cycle, islice, partial)
        vars(module).update({helper.__name__: helper for helper in helpers})
        spec.loader.exec_module(module)
        return module.main

    return load


def until_complete(folder, main, **options):
    for starts in range(1, 40):
        with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
            return main(run, Script(run, **options)), starts
    raise AssertionError("the script makes no progress")


def assert_resumes(folder, main, body, stops=range(99), may_report=False, **options):
    if options.get("shuffle"):
        expected, _ = until_complete(folder / "whole", main, **options)
    else:
        plain = Plain()
        expected = main(plain, Script(plain, **options))
    result, starts = until_complete(folder / "stopped", main, stops=stops, **options)
    assert starts > 1 or may_report, body  # a stop may have to wait for the end of a short script
    if reported := json.loads((folder / "stopped" / "summary.json").read_text()).get("inexact_resumes"):
        assert may_report, f"{reported}\n{body}"
        assert not torch.allclose(result[-1], expected[-1], rtol=0, atol=1e-12), f"{reported}\n{options}\n{body}"
        return
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-12, msg=lambda text: f"{text}\n{options}\n{body}")


@pytest.mark.many_cases
@pytest.mark.parametrize("name", LOOPS)
def test_each_loop_resumes_exactly(folder, as_function, name, capfd):
    body = compose(random.Random(name), [name])
    assert_resumes(folder, as_function(body), body)
    assert "cannot be resumed exactly" not in capfd.readouterr().err


@pytest.mark.parametrize("name", ["two steps", "enumerate", "islice", "renewed", "break"])
def test_loops_resume_exactly_under_other_names(folder, as_function, name, capfd):
    draw = random.Random(name)
    body = respell(draw, compose(draw, [name]))
    assert_resumes(folder, as_function(body), body, stops=[1, 5])
    assert "cannot be resumed exactly" not in capfd.readouterr().err


def test_cycle_resumes_under_another_name(folder, as_function):
    body = """
from itertools import cycle as repeated
batches = repeated(s.loaders()[0])
for _ in run.steps(8):
    s.train(next(batches))
"""
    assert_resumes(folder, as_function(body), body, stops=[2])


def stop_and_resume(folder, main, stops, *settings):
    """Returns the steps at which the script has exited, and checks its result."""
    plain = Plain()
    expected = main(plain, Script(plain))
    exits = []
    for _ in range(len(stops) + 1):
        try:
            with hpctrain.Run("test", *QUIET, *settings, dir=folder) as run:
                result = main(run, Script(run, stops))
        except SystemExit:
            exits.append(run.num_steps)
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-12)
    return exits


def epoch_of(*lines):
    loops = "a, _ = s.loaders()\nfor epoch in run.epochs(2):\n    for batch in a:\n"
    return loops + indent("\n".join(lines), " " * 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lines",
    [
        ["s.train(batch)", "s.train(-batch)"],
        ["s.train(batch); s.train(-batch)"],
        ["s.train(batch)", "s.update(-batch)", "getattr(run, 'step')()"],
        ["[s.train(part) for part in (batch, -batch)]"],
        ["(lambda: (s.train(batch), s.train(-batch)))()"],
        ["s.train_twice(batch)"],
    ],
    ids=["lines", "one line", "getattr", "comprehension", "lambda", "method"],
)
def test_a_stop_waits_for_the_second_step_with_a_batch(folder, as_function, lines):
    """Steps 1 and 3 are the first of their starts, and 7 follows a whole round."""
    assert stop_and_resume(folder, as_function(epoch_of(*lines)), [1, 3, 7]) == [2, 4, 8]


@pytest.mark.parametrize(
    "lines",
    [
        ["s.train(batch)", "s.train(-batch)"],
        ["s.train_twice(batch)"],
        ["s.train(batch)", "s.train(-batch)", "len(batch)"],
    ],
    ids=["lines", "method", "a call after both"],
)
def test_a_loop_that_calls_next_waits_for_the_second_step_too(folder, as_function, lines, capfd):
    loop = "batches = forever(s.loaders()[0])\nwhile run.num_steps < 16:\n    batch = next(batches)\n"
    exits = stop_and_resume(folder, as_function(loop + indent("\n".join(lines), " " * 4)), [1, 5, 11])
    assert [step % 2 for step in exits] == [0, 0, 0]
    assert exits[-1] == 12
    assert "cannot be resumed exactly" not in capfd.readouterr().err


@pytest.mark.parametrize(
    "wrapped",
    ["enumerate(a)", "prefetch(enumerate(a), 0)", "enumerate(batch for batch in a)", "(lambda: enumerate(a))()"],
)
def test_an_index_from_before_the_loop_waits_for_the_end_of_the_epoch(folder, as_function, wrapped):
    body = f"""
a, _ = s.loaders()
for epoch in run.epochs(2):
    batches = {wrapped}
    for number, batch in batches:
        s.train(batch * (number + 1))
"""
    assert len(stop_and_resume(folder, as_function(body), [2])) == 1


@pytest.mark.parametrize("stop", [3, 4])
def test_a_remainder_of_the_index_that_adds_steps_waits_for_the_end_of_the_epoch(folder, as_function, stop):
    body = """
a, _ = s.loaders()
for epoch in run.epochs(2):
    for number, batch in enumerate(a):
        s.train(batch)
        if number % 2:
            s.train(-batch)
"""
    assert stop_and_resume(folder, as_function(body), [stop]) == [6]


def test_a_slice_from_before_the_loop_waits_for_the_end_of_the_epoch(folder, as_function):
    body = """
a, _ = s.loaders()
for epoch in run.epochs(2):
    first = islice(a, 3)
    for batch in first:
        s.train(batch)
"""
    assert stop_and_resume(folder, as_function(body), [2]) == [3]


RARE_STEP = ["s.train(batch)", "if run.num_steps == 3:", "    s.update(-batch)", "    s.step()"]


def test_a_stop_waits_for_a_second_step_that_no_earlier_batch_had(folder, as_function):
    assert stop_and_resume(folder, as_function(epoch_of(*RARE_STEP)), [3]) == [4]


def test_a_checkpoint_before_an_unexpected_second_step_is_followed_by_another(folder, as_function):
    main = as_function(epoch_of(*RARE_STEP))
    with hpctrain.Run("test", *QUIET, "checkpoint.every_steps=3", "checkpoint.keep=9", dir=folder) as run:
        main(run, Script(run))
    assert [manifest.step_of(name) for name in manifest.newest_first(run.saver.storage)][-2:] == ["4", "3"]


@pytest.mark.parametrize("after", ["pass", "SimpleNamespace(step=int).step()"])
def test_one_step_with_each_batch_stops_at_the_step_of_the_request(folder, as_function, after, capfd):
    main = as_function(epoch_of("s.train(batch)", after))
    assert stop_and_resume(folder, main, [1, 2, 4, 7]) == [1, 2, 4, 7]
    assert "several steps" not in "".join(capfd.readouterr())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_composed_scripts_resume_exactly_or_say_so(folder, as_function, seed):
    draw = random.Random(seed)
    body = compose(draw, draw.choices([*LOOPS], k=draw.choice([1, 2])))
    stops = draw.choice([range(99), range(2, 99, 3), range(3, 99, 4)])
    shuffle = draw.random() < 0.5
    if seed % 2:
        body = respell(draw, body)
    assert_resumes(folder, as_function(body), body, stops, may_report=True, shuffle=shuffle)


@pytest.mark.parametrize(("between", "is_reported"), [("batches = forever(a)", True), ("pass", False)])
def test_a_new_iterator_that_gets_the_position_of_the_last_loop_is_reported(folder, as_function, between, is_reported):
    loop = "while run.num_steps < {}:\n    s.train(next(batches))"
    body = "\n".join(["a, _ = s.loaders()", "batches = forever(a)", loop.format(2), between, loop.format(5)])
    assert_resumes(folder, as_function(body), body, stops=[2], may_report=True)
    assert ("the position in the data" in (folder / "stopped" / "summary.json").read_text()) == is_reported


@pytest.mark.slow
def test_a_script_may_leave_out_the_folds_that_it_has_finished(folder, as_function):
    body = """
for fold in range(s.state.setdefault("fold", 0), 3):
    a, _ = s.loaders()
    for epoch in run.epochs(1):
        for batch in a:
            s.train(batch * fold)
    s.state["fold"] += 1
"""
    assert_resumes(folder, as_function(body), body)


@pytest.mark.slow
def test_a_batch_may_be_read_in_the_line_of_the_step(folder, as_function):
    body = """
a, _ = s.loaders()
for epoch in run.epochs(2):
    batches = Preloading(a); batch = next(batches)
    while batch is not None:
        s.train(batch); batch = next(batches, None)
"""
    assert_resumes(folder, as_function(body), body, stops=[1], size=16)


@pytest.mark.slow
@pytest.mark.parametrize("name", LOOPS)
def test_each_loop_resumes_a_sampler_with_its_own_generator(group, folder, as_function, name, capfd):
    body = compose(random.Random(f"{name} sampled"), [name]).replace("end += 8", "end += 14")
    if "+= s.evaluate(a)" in body:
        until_complete(folder, as_function(body), shuffle="by a sampler")
        assert ("two open passes" in capfd.readouterr().out) == (group.rank == 0)
    else:
        assert_resumes(folder, as_function(body), body, shuffle="by a sampler")


class Noisy(torch.optim.SGD):
    def step(self):
        super().step()
        for weights in self.param_groups[0]["params"]:
            weights.data += torch.randn_like(weights) / 100


@pytest.mark.slow
@pytest.mark.parametrize("has_epochs", [True, False])
def test_random_splits_factors_and_updates_are_those_of_an_undisturbed_run(folder, has_epochs):
    def main(run, script):
        for _ in range(2):
            training, validation = torch.utils.data.random_split(torch.randn(12, 3).double(), [8, 4])
            script.model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(3, 2)).double()
            script.optimizer = Noisy(script.model.parameters(), 0.1)
            hpctrain.distribute(script.model, script.optimizer, group=run.world, gradient_sync="replicated")
            run.track(of_fold=script.model)
            loader = run.loader(training, 4)
            for _ in run.epochs(2) if has_epochs else range(2):
                factor = torch.rand(())
                for batch in loader:
                    script.train(batch * factor)
            script.evaluate(run.loader(validation, 4))
        return validation.indices, script.model[1].weight.detach()

    assert_resumes(folder, main, "", stops=[1, 3, 7], shuffle=True)


@pytest.mark.parametrize(
    ("loop", "message"),
    [
        ("for _ in range(4):\n    s.train(next(batches))", "composed.py:4 would begin again"),
        ("for batch in islice(batches, 4):\n    s.train(batch)", "composed.py:4 would count its batches from 0"),
        (
            "x = s.draw()\nfor _ in run.steps(4):\n    s.train(x)\n    x = s.draw()",
            "composed.py:5 gets x from the step",
        ),
        ("x = s.draw()\nfor _ in run.steps(4):\n    s.train(x + 0); x = s.draw()", "composed.py:5 gets x from"),
        (
            "run = SimpleNamespace(num_steps=4)\nfor _ in range(run.num_steps):\n    s.train(next(batches))",
            "composed.py:5 would begin again",
        ),
        (
            "import math\nfor n, batch in enumerate(batches):\n    s.train(batch * math.log(n + 2))",
            "composed.py:5 would count its batches from 0",
        ),
        ("n = 0\nwhile n < 4:\n    n += 1\n    s.train(next(batches))", "composed.py:5 would begin again"),
        (
            "for _ in run.epochs(1):\n  for _ in range(4):\n    s.train(next(batches))",
            "composed.py:5 would begin again",
        ),
    ],
)
def test_what_cannot_resume_says_so_at_its_first_save(group, folder, as_function, capfd, monkeypatch, loop, message):
    monkeypatch.setattr("hpctrain.run.script_saves.STOP_PATIENCE", save_places.STOP_PATIENCE * 1e-12)
    main = as_function(f"a, _ = s.loaders()\nbatches = forever(a)\n{loop}")
    with pytest.raises(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
        main(run, Script(run, stops=[2]))
    assert run.num_steps == 2
    warning = f"cannot be resumed exactly from step 2, because the loop at {message}"
    assert (warning in capfd.readouterr().err) == (group.rank == 0)


def test_batches_that_cannot_be_told_from_a_filler_are_refused(group, folder):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        batches = iter(run.loader(torch.arange(group.size + 1.0), group.size, False))
        first = next(batches)
        group.barrier()
        next(batches)
        if group.rank:
            with pytest.raises(ModelError, match="has read 2 batches ahead"):
                run.mean(first)
        assert first.tolist() == [group.rank]


@pytest.mark.mpi(min_size=2)
def test_a_gather_is_refused_if_costs_have_placed_the_samples_of_several_batches(folder):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        loader = run.loader(torch.arange(12), 4, False, cost=[n * 7 % 13 + 1 for n in range(12)])
        for _ in range(2):
            assert torch.cat([run.gather(batch) for batch in loader]).tolist() == [*range(12)]
        with pytest.raises(ModelError, match="has read 2 batches of a loader with cost="):
            [run.gather(batch) for batch in prefetch(loader, 1)]


def test_a_rank_warns_if_its_list_of_batches_is_shorter(group, folder, monkeypatch):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        warnings = []
        monkeypatch.setattr(run, "warn", warnings.append)
        batches = list(run.loader(torch.arange(5), 4))
    assert (len(batches), len(warnings)) == (2 - group.rank, group.rank)
