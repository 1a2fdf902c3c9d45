"""A trial of `parallel.strategy=auto`, with a clock that only steps advance."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace

from hpctrain.train.forecast import auto_strategy, block_costs, choose_strategy, node_model
from hpctrain.train.forecast.auto_strategy import StrategyTrial


class ScriptedTrial:
    """Forecasts prefer plain replicas to `rival`. Steps take `seconds` on the last rank, and 1 on the others."""

    def __init__(self, monkeypatch, rival, seconds=(200, 100), **changes):
        self.now, self.turns, self.num_steps = 0.0, [], 0
        choose = choose_strategy.choose

        def with_rival(*arguments):
            choice = choose(*arguments, thorough=True)
            by_name = {str(option): option for option in choice.options}
            other = by_name[min((name for name in by_name if rival in name), key=len)]
            return replace(choice, taken=by_name["all_reduce"], rival=other)

        def trial(world, open_step, *arguments):
            @contextmanager
            def opened(option):
                self.turns.append(index := int(rival in str(option)))
                with open_step(option) as step:
                    yield lambda: self._advance(step, seconds[index] if world.rank == world.size - 1 else 1)

            return replace(StrategyTrial(world, opened, *arguments, clock=lambda: self.now), **changes)

        monkeypatch.setattr(choose_strategy, "choose", with_rival)
        monkeypatch.setattr(auto_strategy, "StrategyTrial", trial)
        monkeypatch.setattr(block_costs, "_MOST_PASSES", 3)
        monkeypatch.setattr(node_model, "_PRODUCTS", 1)
        monkeypatch.setattr(node_model, "_MOST_TIMES", 4)

    def _advance(self, step, seconds):
        assert step().is_finite
        self.now, self.num_steps = self.now + seconds, self.num_steps + 1
