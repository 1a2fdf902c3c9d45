"""`hpctrain rehearse` finds planted mistakes, and raises no false alarm."""

import re
import shutil
import sys
from pathlib import Path

import pytest
from support.rehearsal_server import rehearsal_server

pytestmark = pytest.mark.slow

# An epoch has 6 steps, and its last batch has 5 samples.
LOOP = """
import copy, os, time
import numpy as np
import torch
from torch import nn
import hpctrain

def train(run):
    torch.manual_seed(0)
    points = torch.randn(45, 4)
    data = torch.utils.data.TensorDataset(points, points.sin().sum(1, keepdim=True))
    loader = run.loader(data, batch_size=8)
    model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
    # before distribute
    model, optimizer = hpctrain.distribute(model, optimizer)
    run.track(model=model, optimizer=optimizer, scheduler=scheduler)
    # set-up
    for epoch in run.epochs(50):
        # epoch begins
        for index, (x, y) in enumerate(loader):
            errors = (model(x) - y).square()
            loss = run.mean(errors)
            loss.backward()
            optimizer.step(); optimizer.zero_grad()
            scheduler.step()
            # updated
            run.step(loss=loss)
            # stepped
        # epoch ends

with hpctrain.Run("loop", dir="real") as run: train(run)
"""
FIRST, REPEAT, RESUME, ONE = "undisturbed", "once more", "stopped and resumed", "on one rank"
FILES, OTHER = "written files", "on other ranks"
DROPOUT = {"nn.Tanh()": "nn.Tanh(), nn.Dropout(0.2)"}
BATCH_NORM = {"nn.Tanh()": "nn.BatchNorm1d(16), nn.Tanh()"}
NOISE = {"model(x)": "model(x + 0.1 * torch.randn_like(x))"}
NO_SCHEDULER = {", scheduler=scheduler": ""}
SCALED = {"loss.backward()": "(loss * run.world.size).backward()"}
EMA = {
    "# before distribute": "ema = torch.optim.swa_utils.AveragedModel(model)",
    "# updated": "ema.update_parameters(model)",
}
FOLDS = {'with hpctrain.Run("loop", dir="real")': 'for fold in "ab":\n  with hpctrain.Run(fold, dir="real/" + fold)'}
GENERATOR = {"# set-up": "rng = torch.Generator().manual_seed(0); run.track(rng=rng)"}
NUMPY_SEED = {"# set-up": "np.random.seed(0)"}
FIRST_RANK = "if run.world.rank == 0: "
SAME_NOISE = "replicas draw the same noise"

# The edits of the loop, the row that must fail, and phrases of the report.
MISTAKES = {
    "untracked scheduler with dropout": (NO_SCHEDULER | DROPOUT, RESUME, "run.track(scheduler=scheduler)"),
    "untracked optimizer, EMA, generator and GradScaler": (
        EMA
        | {
            "# set-up": "gain = torch.ones(1, requires_grad=True); other = torch.optim.Adam([gain]); "
            "run.track(gain=gain); rng = np.random.default_rng(0); scaler = torch.amp.GradScaler('cpu')",
            "model(x)": "model(x + rng.normal())",
            "loss.backward()": "scaler.scale(loss).backward()",
            "optimizer.step()": "scaler.step(optimizer); scaler.update()",
            "scheduler.step()": "scheduler.step(); (gain * loss.item()).backward(); other.step(); other.zero_grad()",
        },
        RESUME,
        "other=other",
        "ema=ema",
        "rng=rng",
        "scaler=scaler",
    ),
    "untracked counter": (
        {"# set-up": "n = 1", "# updated": "n += 1", "run.mean(errors)": "run.mean(errors) * min(1, n / 9)"},
        RESUME,
        "depends on a counter",
    ),
    "untracked model": ({"model=model, optimizer=optimizer, ": ""}, RESUME, "lack a model"),
    "untracked epoch sum": (
        {"# epoch begins": "total = 0", "# updated": "total += loss.item()", "# epoch ends": "run.log(total=total)"},
        RESUME,
        "step 6: the logged total",
    ),
    "gradients kept": (
        {"optimizer.step();": "if loader.index % 2: optimizer.step();"},
        RESUME,
        "gradients that are kept",
        "enumerate()",
    ),
    "plain DataLoader": (
        {"run.loader(data,": "torch.utils.data.DataLoader(data,", "run.epochs(50)": "range(50)"},
        RESUME,
        "run.loader()",
    ),
    "mistake in the second run": (
        FOLDS | {"scheduler=scheduler)": "**({'scheduler': scheduler} if run.name == 'a' else {}))"},
        RESUME,
        "step 4 of run 2",
    ),
    "crash on resume": ({"# set-up": "assert not run.num_steps, 'no way back'"}, RESUME, "no way back"),
    "local mean": ({"run.mean(errors)": "errors.mean()"}, ONE, "at step 6"),
    "scaled loss": (SCALED, ONE, "optimizer (exp_avg)"),
    "scaled loss with noise and BatchNorm": (SCALED | NOISE | BATCH_NORM, ONE, "without BatchNorm and random numbers"),
    "batch times ranks": ({"batch_size=8": "batch_size=4 * run.world.size"} | DROPOUT, ONE, "4 instead of 8"),
    "rate times ranks": ({"lr=0.01": "lr=0.01 * run.world.size"} | DROPOUT, ONE, "0.01 instead of 0.02"),
    "metric of one rank": ({"# epoch ends": "run.log(error=errors.mean())"}, ONE, "the logged error"),
    "penalty on rank 0": (
        {"loss.backward()": "(loss + (run.world.rank == 0) * model[0].weight.square().sum()).backward()"},
        ONE,
        "only some ranks",
        "scaled by the number of ranks",
    ),
    "update on rank 0": (
        {
            "# updated": "if run.world.rank == 0: model[0].weight.data.mul_(0.9)",
            "(model, optimizer)": "(model, optimizer, gradient_sync='replicated')",
        },
        FIRST,
        "needs several ranks",
    ),
    "unseeded split": (
        {
            "run.loader(data,": "run.loader(torch.utils.data.Subset(data, "
            "run.world.broadcast(np.random.default_rng().permutation(45))),"
        },
        REPEAT,
        "step 1: the samples",
    ),
    "seed from the clock": (
        {"    model = nn": "    torch.manual_seed(time.time_ns()); model = nn"},
        REPEAT,
        "the clock",
    ),
    "untracked best value, log that each start empties, line before the inner loop": (
        {
            "# set-up": "lowest = 99",
            "# updated": "if epoch < lowest and not run.world.rank: lowest = epoch; torch.save(loss.data, 'best.pt')",
            "import hpctrain": "log = open('0.csv', 'w')\nimport hpctrain",
            "scheduler.step()": "scheduler.step(); run.world.rank or print(run.num_steps, file=log, flush=True)",
            "# epoch begins": FIRST_RANK + "print('a', 'epoch', epoch, sep='\\n', file=open(run.dir / 'epochs', 'a'))",
        },
        FILES,
        "best.pt has other values",
        "0.csv lacks",
        "run.dir/epochs repeats",
    ),
    "tracked sum of each rank": (
        {
            "# set-up": "sums = {'error': 0.0}; run.track(sums=sums)",
            "# updated": "sums['error'] += errors.sum().item()",
            "# epoch ends": "run.log(error=run.sum(sums['error']))",
        },
        OTHER,
        "sums differs between the ranks",
    ),
    "noise beside a permutation": (
        GENERATOR
        | {"model(x)": "model(x + torch.randn(x.shape, generator=rng))", "# before distribute": "torch.randperm(3)"},
        ONE,
        SAME_NOISE,
        "different samples from the generator rng",
    ),
    "noise of a seeded NumPy and Python": (
        {
            "# set-up": "import random; random.seed(0); np.random.seed(0)",
            "model(x)": "model(x + torch.tensor(np.random.rand(*x.shape)).float() "
            "+ torch.tensor([[random.random()] for _ in x]))",
            "size=8": "size=7",
        },
        ONE,
        "the global generator of numpy",
        "the global generator of python",
    ),
    "a seed for each step": (
        NOISE | {"errors = ": "torch.manual_seed(run.num_steps); errors = "},
        ONE,
        "the global generator of torch",
    ),
}

# The edits of the loop, and the result on one rank.
CORRECT = {
    "two runs": (FOLDS, "same"),
    "scheduler after run.step": ({"scheduler.step()": "", "# stepped": "scheduler.step()"}, "same"),
    "scheduler before the inner loop": ({"scheduler.step()": "", "# epoch begins": "scheduler.step()"}, "same"),
    "enumerate for a schedule": ({"scheduler.step()": "optimizer.param_groups[0]['lr'] = 0.01 / (1 + index)"}, "same"),
    "tracked EMA, a copy for evaluations and a logged time": (
        EMA
        | {
            "    optimizer = torch": "    twin = copy.deepcopy(model); optimizer = torch",
            "# set-up": "run.track(ema=ema)",
            "# epoch ends": "twin.load_state_dict(model.state_dict()); run.log(clock=time.time() % 1)",
        },
        "same",
    ),
    "a gradient that is only rounding": (
        {"nn.Tanh()": "nn.Unflatten(1, (16, 1)), nn.Linear(1, 1), nn.Flatten(), nn.Softmax(1)"},
        "same",
    ),
    "BatchNorm": (BATCH_NORM, "expected +BatchNorm; without that, same"),
    "noise for the global batch": (
        GENERATOR
        | {
            "(45, 4)": "(48, 4)",
            "model(x)": "model(x + torch.randn(8, 4, generator=rng).chunk(run.world.size)[run.world.rank])",
        },
        "expected +random numbers; without that, same",
    ),
    "mixup": (
        NUMPY_SEED | {"model(x)": "model(x.lerp(x[np.random.permutation(len(x))], np.random.beta(1, 1)))"},
        "expected +random numbers",
    ),
    "a shared number beside dropout": (
        GENERATOR | DROPOUT | {"model(x)": "model(x * torch.rand((), generator=rng))"},
        "expected +dropout",
    ),
    "files": (
        {
            "# set-up": FIRST_RANK + "print('starts at', run.num_steps, file=open('train.log', 'a'))",
            "# updated": FIRST_RANK + "print(loss.item(), file=open('train.log', 'a'))",
            "# epoch ends": FIRST_RANK
            + "torch.save([model.state_dict(), scheduler.state_dict()], run.dir / 'last.pt'); "
            "print(time.time(), file=open('times', 'w'))",
        },
        "same",
    ),
    "autocast": ({"errors = ": "with torch.autocast('cpu'): errors = "}, "same|expected +autocast"),
    "sharded": ({"(model, optimizer)": "(model, optimizer, shard='parameters', read_gradients=False)"}, "same"),
    "local SGD": (
        {"(model, optimizer)": "(model, optimizer, strategy='local_sgd')"},
        "expected +the strategy local_sgd",
    ),
    "DP-SGD": ({'"loop",': '"loop", "privacy.noise=1",'}, "same|expected +the noise of DP-SGD"),
}


@pytest.fixture(scope="module")
def ask_server(tmp_path_factory):
    with rehearsal_server(tmp_path_factory.mktemp("rehearsals")) as ask:
        yield ask


@pytest.fixture
def rehearse(ask_server, tmp_path):
    """Returns the exit code and the report."""
    return lambda *arguments: ask_server(tmp_path, "--ranks", 2, *arguments)


def write_loop(folder, edits):
    """Returns the arguments that rehearse it."""
    text = LOOP
    for old, new in edits.items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    (folder / "loop.py").write_text(text)
    return "--steps", "9", "--", "loop.py"


@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_found(rehearse, tmp_path, name):
    edits, row, *phrases = MISTAKES[name]
    code, report = rehearse(*write_loop(tmp_path, edits))
    assert code == 1
    assert re.findall(r"^  (\w.*?) +(?:DIFFERENT|FAILED)", report, re.MULTILINE) == [row]
    for phrase in phrases:
        assert phrase in " ".join(report.split())
    assert ("The runs do not agree." if "DIFFERENT" in report else f"Failed: {row}.") in report


@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_loop_agrees(rehearse, tmp_path, name):
    edits, result = CORRECT[name]
    code, report = rehearse(*write_loop(tmp_path, edits))
    assert code == 0
    assert re.search(rf"{RESUME} +same +bit for bit", report)
    assert re.search(rf"{ONE} +({result})", report)
    assert re.search(rf"{OTHER} +(same|expected) +resumed on 1 rank", report)
    assert not (tmp_path / "real").exists()


@pytest.mark.parametrize(
    ("edits", "code", "words"),
    [
        (DROPOUT, 0, "expected +resumed on 2 ranks: dropout; without that, same"),
        ({"scheduler.step()": "optimizer.param_groups[0]['lr'] = 0.01 * run.world.size"}, 1, "0.02 instead of 0.01"),
        ({"batch_size=8": "batch_size=8 * run.world.size"}, 1, "with other data or batches"),
        (
            {
                "# set-up": "rng = torch.Generator().manual_seed(run.world.rank); run.track(rng=rng)",
                "model(x)": "model(x + torch.randn(x.shape, generator=rng))",
            },
            1,
            SAME_NOISE,
        ),
    ],
)
def test_a_loop_on_one_rank_is_resumed_on_two(ask_server, tmp_path, edits, code, words):
    exit_code, report = ask_server(tmp_path, "--ranks", 1, *write_loop(tmp_path, edits))
    assert exit_code == code
    assert re.search(words, report)


def test_a_mesh_is_resumed_with_fewer_replicas(ask_server, tmp_path):
    mesh = "tensor=2, placements={'0': hpctrain.column(), '2': hpctrain.row()}, example_inputs=(points[:2],)"
    loop = write_loop(tmp_path, {"(model, optimizer)": f"(model, optimizer, {mesh})"})
    code, report = ask_server(tmp_path, "--ranks", 4, *loop)
    assert code == 0
    assert re.search(f"{RESUME} +same +bit for bit", report)
    assert re.search(f"{ONE} +same", report)
    assert re.search(f"{OTHER} +same +resumed on 2 ranks", report)


def test_a_hang_on_resume_is_found(rehearse, tmp_path):
    loop = write_loop(tmp_path, {"# set-up": "if run.num_steps: print('waiting for ever'); time.sleep(999)"})
    code, report = rehearse("--timeout", 15, *loop)
    assert code == 1
    assert "no progress for 15 s (--timeout) after step 3" in report
    assert "| waiting for ever" in report


def test_the_real_run_is_not_touched(rehearse, launch, tmp_path):
    def files():
        return {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}

    loop = write_loop(tmp_path, {'"loop",': '"loop", "checkpoint.backup=copies", "run.curves=false",', "(50)": "(2)"})
    assert launch(sys.executable, "loop.py", cwd=tmp_path).returncode == 0
    before = files()
    code, report = rehearse(*loop)
    assert (code, files()) == (0, before)
    assert "9 steps on 2 ranks" in report
    assert not Path(report.splitlines()[0].split()[-1]).exists()


def test_a_script_without_a_run_is_refused(rehearse, tmp_path):
    (tmp_path / "idle.py").write_text("import hpctrain")
    code, report = rehearse("--", "idle.py")
    assert code == 2
    assert "has ended without opening a hpctrain.Run" in report


def test_a_task_whose_loss_couples_the_samples_of_a_rank_is_found(rehearse, repository, tmp_path):
    text = (
        (repository / "examples/pinn.py").read_text().replace("at_nearest_end.square()", "(at_start - x.mean()) ** 2")
    )
    (tmp_path / "task.py").write_text(text)
    code, report = rehearse("--steps", 5, "--", "task.py")
    assert code == 1
    assert re.search(f"{ONE} +DIFFERENT", report)


@pytest.mark.parametrize(
    "script",
    [
        "templates/my_loop.py",
        "pinn.py",
        "fields.py",
        pytest.param("graphs.py", marks=pytest.mark.torchscript),
        "webdataset_loop.py --divided",
    ],
)
def test_an_example_agrees(rehearse, repository, script):
    file, *arguments = script.split()
    code, report = rehearse("--", repository / "examples" / file, *arguments)
    assert code == 0
    assert "(end of an epoch)" in report


@pytest.mark.parametrize(
    "job",
    [
        "my_task.toml parallel.pipeline=2",
        *(f"digits_{name}.toml" for name in ("cnn", "denoising", "gan")),
        *(f"stdlib_{name}.toml --steps 6" for name in ("lstm", "moe")),
        "functions_tree.toml --steps 6",
        "digits_mlp.toml model.engine=numpy training.batch_per_rank=32",
        "digits_mlp.toml training.precision=bf16_mixed",
        "digits_mlp.toml parallel.strategy=hogwild",
    ],
)
def test_a_job_agrees(rehearse, repository, tmp_path, job):
    for folder in ("jobs", "examples/templates"):
        shutil.copytree(repository / folder, tmp_path, dirs_exist_ok=True)
    code, report = rehearse(*job.split())
    assert code == 0
    assert "Not compared" not in report
    assert not (tmp_path / "runs").exists()


def test_mpirun_rehearses_a_script_that_trains_with_a_part_of_its_ranks(launch, repository, tmp_path):
    script = str(repository / "examples/in_simulation.py")
    done = launch("hpctrain", "rehearse", "--ranks", "2", "--steps", "5", "--", script, cwd=tmp_path, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"Not compared: {ONE}" in done.stdout


def test_gpus_are_compared_with_the_path_through_the_host(launch, repository, emulated_gpus, tmp_path):
    arguments = "--ranks", "2", "--steps", "5", "--keep", ".", "--", str(repository / "examples/templates/my_loop.py")
    done = launch("hpctrain", "rehearse", *arguments, env=emulated_gpus, cwd=tmp_path, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search("through the host +same", done.stdout)
    assert "path: nccl" in next(tmp_path.glob("*/first/output-1.log")).read_text()
    assert "path: staged" in next(tmp_path.glob("*/through-host/output-1.log")).read_text()


def test_srun_rehearses_a_job_in_an_allocation(launch, repository, cluster, tmp_path):
    job = str(repository / "jobs/digits_mlp.toml"), "model.engine=numpy"
    command = "hpctrain", "rehearse", "--ranks", "2", "--steps", "5", "--launcher", "srun-pmix", *job
    done = launch("salloc", "-n", "2", *command, env=cluster, cwd=tmp_path, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"in {tmp_path}/rehearsal-" in done.stdout
    assert not list(tmp_path.iterdir())
