"""`python -m support.histories PATTERN MOVE...`: search these moves for a history whose failure has this message.

It passes over other failures, so it shows which faults of an old hpctrain on PYTHONPATH the machine finds.
"""

import re
import sys

from hypothesis import assume

from support.histories.machine import Operator, check_histories

pattern, *moves = sys.argv[1:]
others = [name for name, method in vars(Operator).items() if hasattr(method, "hypothesis_stateful_rule")]
Fewer = type("Fewer", (Operator,), {name: None for name in others if name not in moves})


class Search(Fewer):
    every_checkpoint_has_the_weights_of_its_history = the_backup_keeps_what_it_has_got = None

    def train(self, *arguments, **options):
        try:
            super().train(*arguments, **options)
        except AssertionError as error:
            assume(re.match(pattern, str(error)))
            raise


try:
    check_histories(Search, 0, histories=500, moves=4)  # it ends at the first; 100 can miss a fault
except AssertionError as error:
    print(str(error).partition("\n")[0], *error.__notes__, sep="\n")
    sys.exit(not re.match(pattern, str(error)))
sys.exit("not found")
