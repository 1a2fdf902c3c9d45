"""A rank of an unchanged script, as `supervise`, `study` and `rehearse` start it.

python -m hpctrain.adopt [--count-steps | --without-run] (SCRIPT.py | -m MODULE) [ARGUMENT ...]

The options are for a script that imports hpctrain but opens no run. With --count-steps it gets one, as a study or a
rehearsal needs it. With --without-run it only gets stop requests.
"""

from __future__ import annotations

import sys

from hpctrain.adopt.without_run import ScriptWithoutRun
from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError
from hpctrain.launch.preload import run_program
from hpctrain.launch.user_script import COUNT_STEPS, WITHOUT_RUN, UserScript
from hpctrain.launch.world import joined_world


def main(words: list[str]) -> int:
    """Returns the exit code."""
    if words[:1] == [WITHOUT_RUN]:
        return ScriptWithoutRun(UserScript.of(words[1:])).run_script()
    may_import_hpctrain = words[:1] == [COUNT_STEPS]
    if may_import_hpctrain:
        words = words[1:]
    try:
        script = UserScript.of(words)
        # The command that launched the ranks may not have found the module, such as one in a container.
        opens_own_run = script.is_module and script.entrances
        if opens_own_run:
            script.check_placeholders()
        world = None if opens_own_run else joined_world()
    except HpctrainError as error:
        say(f"hpctrain: {error}", file=sys.stderr)
        return error.exit_code
    if world is None:
        run_program(words)
        return 0
    from hpctrain.adopt.adoption import Adoption  # NumPy must not load before the world has set its threads

    return Adoption(script, world, may_import_hpctrain=may_import_hpctrain).run_script()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
