"""Optuna proposes settings in rounds, and `hpctrain sweep` trains each round side by side.

python optuna_search.py digits_mlp.toml training.epochs=5

The sampler has a fixed seed. So after a stop the same command proposes the same trials, and finds their results.
"""

import csv
import subprocess
import sys
from argparse import ArgumentParser
from pathlib import Path

import optuna

parser = ArgumentParser(description=__doc__)
parser.add_argument("job", nargs="+", help="a job file and settings")
parser.add_argument("--rounds", type=int, default=5)
parser.add_argument("--ranks", type=int, default=2, help="each trains one trial of a round")
parser.add_argument("--out", type=Path, default=Path("search"))
options = parser.parse_intermixed_args()

study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=0, n_startup_trials=4))
for _ in range(options.rounds):
    trials = {}
    for _ in range(options.ranks):
        trial = study.ask()
        trials[trial.suggest_float("lr", 1e-4, 1e-1, log=True), trial.suggest_float("dropout", 0.0, 0.5)] = trial

    over = "optimizer.lr=" + ",".join(f"{lr}+model.dropout={dropout}" for lr, dropout in trials)
    sweep = [sys.executable, "-m", "hpctrain.sweep", f"--ranks={options.ranks}", f"--out={options.out}"]
    code = subprocess.call([*sweep, *options.job, "--over", over])
    if code not in (0, 1):  # 1: some runs have failed
        sys.exit(code)

    with (options.out / "results.csv").open() as file:
        rows = {(float(row["optimizer.lr"]), float(row["model.dropout"])): row for row in csv.DictReader(file)}
    for values, trial in trials.items():
        if rows[values]["status"] == "completed":
            study.tell(trial, float(rows[values]["test_loss"]))
        else:
            study.tell(trial, state=optuna.trial.TrialState.FAIL)

print(f"best of {len(study.trials)} trials: loss {study.best_value} with {study.best_params}")
