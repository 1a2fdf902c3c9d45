"""`python -m hpctrain.study JOB --ranks 1,2,4 ...`: run a scaling study, and make its report, forecast and grade."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from hpctrain.job.arguments import reporting_errors
from hpctrain.study.runs.arguments import ImportedStudy, NewStudy, parse
from hpctrain.study.runs.commands import ask_old, import_timings, run_new, submit_new


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; return the exit code: 0 done, 1 a run failed, 2 bad input, 75 stopped."""
    asked = parse(sys.argv[1:] if arguments is None else arguments)
    if isinstance(asked, ImportedStudy):
        return import_timings(asked)
    if not isinstance(asked, NewStudy):
        return ask_old(asked)
    return submit_new(asked) if asked.slurm else run_new(asked)


if __name__ == "__main__":
    sys.exit(main())
