"""Begins DP-SGD for a job or a script, and describes its program by public facts: equal programs replay lost steps."""

from __future__ import annotations

import sys
import sysconfig
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch

from hpctrain.privacy.budget import PrivacyBudget
from hpctrain.privacy.torch_dp_sgd import DpSgd
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.run.run_state import RunState
from hpctrain.version import __version__

_STARTS_IN_PROCESS = Counter[str]()  # by the id of the ledger
_PACKAGE = Path(__file__).parents[2]


def start_dp_sgd(
    run: RunState,
    budget: PrivacyBudget,
    model: torch.nn.Module,
    settings: Mapping[str, Any] | None = None,
    *,
    has_user_code: bool = True,
    has_same_data: bool = True,
) -> DpSgd:
    """`settings`: those of a job that may change a gradient. All ranks; raises ModelError."""
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    on_gpu = any(weight.is_cuda for weight in weights)

    def describe() -> tuple[str, str, bool]:
        facts = [__version__, torch.__version__, run.seed, budget.settings.clip_norm, settings]
        if has_user_code:
            # A process that starts a run again may pass it other values, which neither files nor arguments show.
            _STARTS_IN_PROCESS[budget.ledger.content["id"]] += 1
            facts += [_STARTS_IN_PROCESS[budget.ledger.content["id"]], _arguments(), _digests_of_user_code()]
        if has_user_code or any(weight.dtype != torch.float64 for weight in weights):
            # These change the rounding, and the random numbers that are not keyed by sample.
            facts += [run.world.size, torch.get_num_threads(), torch.backends.cpu.get_cpu_capability(), on_gpu]
        initial_weights = "" if budget.ledger.step else f"weights {checksum(weights)}"
        is_deterministic = not on_gpu or torch.are_deterministic_algorithms_enabled()
        return sha256(repr(facts).encode()).hexdigest(), initial_weights, is_deterministic

    program, initial_weights, is_deterministic = run.session.world.ranks.once(describe)
    budget.set_program(program, initial_weights, may_replay=has_same_data and is_deterministic)
    return DpSgd(model, budget, run.world, run.note)


def _arguments() -> list[str]:
    """The arguments of the user's script, without the settings that only say how it is started."""
    if sys.argv[0].startswith(("hpctrain ", f"{_PACKAGE}/")):
        return []
    return [word for word in sys.argv[1:] if not word.startswith(("run.", "checkpoint."))]


def _digests_of_user_code() -> list[str]:
    """One for each imported file that is not installed."""
    digests = set()
    installed = (f"{_PACKAGE}/", sysconfig.get_path("stdlib"))
    for module in [*sys.modules.values()]:
        file = str(getattr(module, "__dict__", {}).get("__file__"))  # an attribute would load a lazy module
        if file.endswith(".py") and not file.startswith(installed) and "-packages/" not in file:
            with suppress(OSError):
                digests.add(sha256(Path(file).read_bytes()).hexdigest())
    return sorted(digests)
