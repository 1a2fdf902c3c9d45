"""`hpctrain.fit` for a job that has only settings."""

import hpctrain
from hpctrain.train import fit as fitting  # the fixture `on_ranks` gives it the world of the test


def fit(folder, *settings):
    """Trains in `folder / "run"`. All ranks."""
    job_file = folder / "job.toml"
    fitting.joined_world().ranks.once(lambda: job_file.write_text("[run]\ncurves = false\n"))
    return hpctrain.fit(job_file, f"run.dir={folder / 'run'}", *settings)
