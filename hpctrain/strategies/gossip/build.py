"""Chooses the components of gossip: its algorithm, and the neighbours of each rank."""

from __future__ import annotations

from hpctrain.job.settings import Parallel
from hpctrain.layout.mixing import Mixing
from hpctrain.layout.mixing_matrix import Stochastic
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.weight_partition import ReplicatedPartition
from hpctrain.parallel.data.weight_sync.weight_sync import WeightSync
from hpctrain.strategies.gossip.compressed import CompressedGossipWeights
from hpctrain.strategies.gossip.d_psgd import GossipWeights, OverlappedGossipWeights
from hpctrain.strategies.gossip.gradient_tracking import TrackedGradients, TrackingGossipWeights
from hpctrain.strategies.gossip.neighbourhood import Neighbourhood
from hpctrain.strategies.gossip.push_sum import PushSumWeights
from hpctrain.strategies.overlapped_route import OverlappedRoute
from hpctrain.strategies.replicas import OwnGradients


def build_gossip(inputs: StrategyInputs) -> Components:
    """Raises SettingsError for a mixing matrix that does not fit, MeshError if a topology does not support this number
    of ranks.
    """
    group, settings = inputs.group, inputs.settings
    mixing = _mixing(settings, group.size, inputs.seed)
    topology = settings.mixing_matrix or settings.topology
    near = Neighbourhood(inputs.route, mixing)
    details = [settings.gossip, topology, *([settings.compression] if settings.compression != "none" else [])]
    gradients = OwnGradients(group, f"gossip ({', '.join(details)})")
    if settings.gossip == "gradient_tracking":
        tracked = TrackedGradients(group, Neighbourhood(inputs.route, mixing), gradients.description)
        return Components(ReplicatedPartition(), tracked, TrackingGossipWeights(group, near, topology, tracked))
    if settings.gossip == "push_sum":
        weights: WeightSync = PushSumWeights(group, near, topology)
    elif settings.compression != "none":
        weights = CompressedGossipWeights(group, near, topology, settings, inputs.seed)
    elif settings.overlap:
        weights = OverlappedGossipWeights(group, OverlappedRoute(group, inputs.transported), mixing, topology)
    else:
        weights = GossipWeights(group, near, topology)
    return Components(ReplicatedPartition(), gradients, weights)


def _mixing(settings: Parallel, size: int, seed: int) -> Mixing:
    """The mixing weights of the neighbours."""
    if settings.mixing_matrix:
        stochastic = Stochastic.COLUMNS if settings.gossip == "push_sum" else Stochastic.DOUBLY
        return Mixing.of_file(settings.mixing_matrix, size, stochastic)
    return Mixing.of(settings.topology, size, seed)
