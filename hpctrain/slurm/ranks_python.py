"""What the Python that submits a job can know about the Python of the job's ranks."""

from __future__ import annotations

import os.path
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from hpctrain.base.path_variables import has_variable, with_variables
from hpctrain.base.patterns import matches_a_file
from hpctrain.base.printable import say
from hpctrain.errors import EnvironmentProblem
from hpctrain.job.settings import Checkpoint
from hpctrain.launch.user_key import checked_keyring
from hpctrain.launch.user_script import UserScript
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.site import Site

# Options of srun and sbatch with which Pyxis, CSCS's engines, Shifter and Slurm itself start an image.
_IMAGE_OPTION = re.compile(r"--(environment|uenv|image|container|container-image|container-name)\b(?!-)")
_CONTAINER_PROGRAMS = {"shifter", "podman-hpc", "apptainer", "singularity", "ch-run", "enroot", "sarus"}
_ACTIVATES = re.compile(r"\b(conda|mamba|micromamba|source)\s+activate\b|(?P<folder>[^\s\"']*)/bin/activate\b")
_USE_SETUP = 'For the environment that setup activates, add python = "python" to the site profile'


def is_in_container(image: str, site: Site) -> bool:
    """Whether the ranks may see other files than this process. `image`: that of --container."""
    return bool(image or site.enter) or starts_container([*site.launcher_words, *site.options])


def starts_container(words: Sequence[str]) -> bool:
    """Whether a launcher with these words does that itself."""
    return any(_IMAGE_OPTION.match(word) or Path(word).name in _CONTAINER_PROGRAMS for word in words)


def is_this_python(batch: SlurmResources, site: Site) -> bool:
    """Whether the ranks run it. A virtual environment stays first in PATH; else modules and setup may choose."""
    if site.python or is_in_container(batch.container, site):
        return False
    return sys.prefix != sys.base_prefix or not (site.modules or site.setup)


def has_these_packages(batch: SlurmResources, site: Site) -> bool:
    """Whether the ranks also have no further packages, which modules and setup may add to PYTHONPATH."""
    return is_this_python(batch, site) and not (site.modules or site.setup)


def check_script(script: UserScript, batch: SlurmResources, site: Site) -> None:
    """Raise InputError if the ranks cannot start it, and warn if they may not."""
    script.check(has_this_python=has_these_packages(batch, site))
    if has_these_packages(batch, site) or not is_this_python(batch, site) or script.file is None:
        return
    try:
        script.check(has_this_python=True)
    except EnvironmentProblem as problem:
        if _activates_another(site):
            raise EnvironmentProblem(f"{problem}. {_USE_SETUP}") from None
        say(f"hpctrain: the job will fail, unless modules or setup add the package: {problem}", file=sys.stderr)


def check_key(settings: Checkpoint, *, has_this_python: bool) -> None:
    """Raise InputError if the key file cannot be used. Only the ranks' Python must have the package that reads it."""
    try:
        checked_keyring(settings)
    except EnvironmentProblem:
        if has_this_python:
            raise


def warn_of_other_environment(batch: SlurmResources, site: Site) -> None:
    """Say so if the ranks do not get the environment that the profile activates."""
    if is_this_python(batch, site) and _activates_another(site):
        say(f"hpctrain: the ranks run {sys.executable}, from which you submit. {_USE_SETUP}", file=sys.stderr)


def conda_programs(site: Site) -> str:
    """The folder `bin` of this Python, if it is that of a conda environment, and setup activates no other."""
    if sys.prefix != sys.base_prefix or not Path(sys.prefix, "conda-meta").is_dir() or _activates_another(site):
        return ""
    return "" if is_in_container("", site) else str(Path(sys.executable).parent)


def only_job_may_see(path: object, image: str, site: Site) -> bool:
    """Whether a path that is missing here may depend on a variable of the job, or lie in its container."""
    if isinstance(path, str) and has_variable(path):
        return not matches_a_file(with_variables(path))
    if not (isinstance(path, str) and os.path.isabs(path) and is_in_container(image, site)) or matches_a_file(path):
        return False
    top = str(Path(*Path(path).parts[:2]))
    return top == "/opt" or not os.path.exists(top) or f":{top}" in " ".join([site.enter, *site.setup])


def note_on_unseen(path: str) -> str:
    """For a path that `only_job_may_see`."""
    provider = "the job must have it when its set-up has run" if has_variable(path) else "the container must have it"
    return f"{path} is not found here, so the job is checked only in part: {provider}"


def sets_model_cache(site: Site) -> bool:
    """Whether the job may look for pretrained models in another folder than this process."""
    return any(re.search(r"(HF_HOME|HF_HUB_CACHE)=", line) for line in [site.enter, *site.setup])


def _activates_another(site: Site) -> bool:
    for found in filter(None, map(_ACTIVATES.search, site.setup)):
        folder = os.path.expandvars(os.path.expanduser(found["folder"] or ""))
        if not folder or os.path.realpath(folder) != os.path.realpath(sys.prefix):
            return True
    return False
