"""Chooses the components of the parameter server, by its consistency."""

from __future__ import annotations

import math

from hpctrain.errors import ModelError, SettingsError
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.memory import why_not_standard
from hpctrain.parallel.trainable import one_or_more
from hpctrain.strategies.asynchronous_mode import Asynchronous
from hpctrain.strategies.parameter_server.asynchronous import PulledWeights, PushedGradients
from hpctrain.strategies.parameter_server.shards import Servers
from hpctrain.strategies.parameter_server.synchronous import GradientsToServers, WeightsFromServers
from hpctrain.strategies.parameter_server.worker import PushCodec


class EmptyPartition:
    """This rank's optimizer updates nothing, because another rank or a server does."""

    is_whole = False
    has_all_state = False
    is_sharded = False

    def owned(self, length: int, itemsize: int) -> slice:
        """An empty part."""
        return slice(0, 0)


def build_parameter_server(inputs: StrategyInputs) -> Components:
    """Raises SettingsError or ModelError for optimizers that servers cannot run. All ranks."""
    group, settings, optimizer = inputs.group, inputs.settings, inputs.optimizer
    if len(one_or_more(optimizer)) > 1:
        raise SettingsError("strategy=parameter_server only supports one optimizer: use all_reduce")
    if obstacle := why_not_standard(inputs.model, optimizer):
        raise ModelError(f"servers update parts of the weights, but {obstacle}: use parallel.strategy=all_reduce")
    servers = Servers.of(settings, group.size)
    if settings.consistency == "synchronous":
        gradients = GradientsToServers(group, inputs.route, servers, settings, inputs.seed)
        weights_of_all = WeightsFromServers(group, inputs.route, servers, optimizer)
        return Components(EmptyPartition(), gradients, weights_of_all, num_readers=len(servers.workers))
    bound = settings.max_staleness if settings.consistency == "bounded" else math.inf
    execution_mode = Asynchronous(group, is_ready=lambda step: weights.is_ready(step))
    pushes = PushCodec(settings, inputs.seed)
    weights = PulledWeights(group, servers, pushes, optimizer, bound, execution_mode.poll, inputs.transported)
    why = "servers that are also workers serve in a thread, which cannot use NCCL"
    is_avoidable = inputs.transport and not weights.is_on_device
    notes = inputs.notes_through_host(why, "dedicated_servers=true") if is_avoidable else ()
    pushed = PushedGradients(group, weights)
    return Components(EmptyPartition(), pushed, weights, execution_mode, len(servers.workers), notes=notes)
