"""`hpctrain.fit` for a job that has only settings."""

import hpctrain


def fit(folder, *settings):
    """Trains in `folder / "run"`. All ranks."""
    job_file = folder / "job.toml"
    hpctrain.init().rank_group.once(lambda: job_file.write_text("[run]\ncurves = false\n"))
    return hpctrain.fit(job_file, f"run.dir={folder / 'run'}", *settings)
