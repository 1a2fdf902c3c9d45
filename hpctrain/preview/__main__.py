"""`python -m hpctrain.preview [JOB.toml] [section.key=value ...]`: shows the data of a job, and creates no run."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError
from hpctrain.job.arguments import Parser
from hpctrain.job.command_line import parse
from hpctrain.job.data_access import new_access
from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.hash_seed import restart_with_hash_seed
from hpctrain.launch.user_key import keyring_of

_DESCRIPTION = """\
Shows what the model of a job will be fed: its input columns, the fields that are not used, the classes and their
counts, a sample with the learned tokens marked, and a sheet of images.

  hpctrain preview job.toml data.split=stratified

One process reads the data as training does. It creates neither a model nor a run.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the preview; return the exit code: 0 done, 2 bad input."""
    parser = Parser("python -m hpctrain.preview", description=_DESCRIPTION)
    parser.add_argument("job", nargs="*", metavar="JOB.toml section.key=value", help="as for python -m hpctrain.train")
    parser.add_argument("--out", type=Path, metavar="FILE.png", help="the sheet of images; default: preview.png")
    if detect_launcher().rank:
        return 0
    try:
        given = parser.parse_intermixed_args(sys.argv[1:] if arguments is None else arguments)
        request = parse(given.job)
        job = load_job(request.job, request.overrides)
        with keyring_of(job.checkpoint).in_use(), job.run.access.umask():
            _preview(job, given.out)
    except HpctrainError as error:
        say(f"hpctrain: {error}", file=sys.stderr)
        return error.exit_code
    return 0


def _preview(job: Job, out: Path | None) -> None:
    # --help loads no NumPy.
    from hpctrain.preview.content import preview_of
    from hpctrain.preview.rich_text import print_preview
    from hpctrain.preview.sheet import write_sheet
    from hpctrain.security.keyring import Keyring

    preview = preview_of(job)
    print_preview(preview)
    if job.privacy.is_on:
        say("note: differential privacy does not cover this preview: do not publish it")
    if preview.draws[0][0].image is None and not preview.draws[0][0].maps:
        if out:
            say(f"note: {out} is not written, because the samples are not images")
    elif out is None and Keyring.current().cache_key():  # the run or its data are encrypted
        say("note: a sheet of the images would not be encrypted; --out FILE.png writes it nevertheless")
    else:
        write_sheet(preview, out or Path("preview.png"), new_access(job))


if __name__ == "__main__":
    restart_with_hash_seed()
    sys.exit(main())
