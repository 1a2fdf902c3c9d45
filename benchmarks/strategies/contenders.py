"""Who competes in `strategies`: every strategy of hpctrain, and torch's DistributedDataParallel.

All train the same torch module with the same optimizer, in the same loop; a contender says how ranks share the work.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch

    from hpctrain.job.settings import Job


@dataclass(frozen=True)
class Sharing:
    """A model that ranks train together.

    Attributes:
        model: what is called for a forward pass.
        clip: between backward pass and optimizer, where nothing else clips gradients.
        consensus: a context in which every rank has the model that training has come to.
    """

    model: torch.nn.Module
    clip: Callable[[], object]
    consensus: Callable[[], AbstractContextManager[object]]


@dataclass(frozen=True)
class Contender:
    """One way to share the work.

    Attributes:
        share: a context with the model at work, of the module, its optimizer, the job and rank 0's address. All ranks.
        is_exact: whether weights are those of one process with the same batches.
        waits: whether ranks make each step together; else a rank that is faster makes more steps.
    """

    share: Callable[[torch.nn.Module, torch.optim.Optimizer, Job, str], AbstractContextManager[Sharing]]
    is_exact: bool = False
    waits: bool = True


def ddp(**power_sgd: int) -> Callable[..., AbstractContextManager[Sharing]]:
    """torch's DistributedDataParallel over Gloo; with settings of its PowerSGD hook, if there are some."""

    @contextmanager
    def share(model: torch.nn.Module, optimizer: torch.optim.Optimizer, job: Job, address: str) -> Iterator[Sharing]:
        from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
        from torch.nn.parallel import DistributedDataParallel
        from torch.nn.utils import clip_grad_norm_

        from benchmarks.harness.contenders import gloo

        with gloo(address):
            # With several buckets the hook calls Gloo from several threads, in another order on each rank, and fails.
            buckets = {"bucket_cap_mb": 1024} if power_sgd else {}
            wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True, static_graph=True, **buckets)
            if power_sgd:
                state = powerSGD_hook.PowerSGDState(None, **power_sgd)
                wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
            largest = job.training.clip_norm
            clip = (lambda: clip_grad_norm_(model.parameters(), largest)) if largest else (lambda: None)
            yield Sharing(wrapped, clip, nullcontext)

    return share


def hpctrain(strategy: str, **settings: Any) -> Callable[..., AbstractContextManager[Sharing]]:
    """A strategy by its name, with settings of the section `parallel` of a job."""

    @contextmanager
    def share(model: torch.nn.Module, optimizer: torch.optim.Optimizer, job: Job, _: str) -> Iterator[Sharing]:
        import hpctrain as library

        clip_norm, seed = job.training.clip_norm, job.run.seed
        library.distribute(model, optimizer, strategy, read_gradients=False, clip_norm=clip_norm, seed=seed, **settings)
        yield Sharing(model, lambda: None, lambda: library.consensus(model))
        library.close(model)

    return share


def servers(consistency: str) -> Callable[..., AbstractContextManager[Sharing]]:
    """parameter_server with a server on each node: a single one would get all gradients through one link."""

    def share(*arguments: Any) -> AbstractContextManager[Sharing]:
        import hpctrain as library

        nodes = library.init().num_nodes
        return hpctrain("parameter_server", consistency=consistency, num_servers=nodes)(*arguments)

    return share


ALONE = "alone"  # nobody sends anything: how fast training could be, not how good
CONTENDERS: Mapping[str, Contender] = {
    "DDP": Contender(ddp(), is_exact=True),
    # Not in 16 bits: on CPUs torch refuses bf16_compress_wrapper, and with fp16_compress_wrapper it took 36 s, not 21.
    "DDP PowerSGD": Contender(ddp(matrix_approximation_rank=8, start_powerSGD_iter=2)),
    "all_reduce": Contender(hpctrain("all_reduce"), is_exact=True),
    "local_sgd": Contender(hpctrain("local_sgd", sync_every=8)),
    "local_sgd streaming": Contender(hpctrain("local_sgd", sync_every=8, fragments=8, overlap=True)),
    "diloco": Contender(hpctrain("diloco", sync_every=8, outer_momentum=0.5)),
    "powersgd": Contender(hpctrain("all_reduce", compression="powersgd", compression_rank=8)),
    "powersgd bf16": Contender(
        hpctrain("all_reduce", compression="powersgd", compression_rank=8, compression_precision="bf16")
    ),
    "powersgd rank 4": Contender(hpctrain("all_reduce", compression="powersgd", compression_rank=4)),
    "top_k": Contender(hpctrain("all_reduce", compression="top_k", compression_ratio=0.01)),
    "bf16": Contender(hpctrain("all_reduce", compression="bf16")),
    "gossip": Contender(hpctrain("gossip", topology="one_peer_exponential")),
    "asynchronous": Contender(servers("asynchronous"), waits=False),
    "bounded": Contender(servers("bounded"), waits=False),
    "hogwild": Contender(hpctrain("hogwild"), waits=False),
    "shard=optimizer": Contender(hpctrain("all_reduce", shard="optimizer"), is_exact=True),
    "shard=gradients": Contender(hpctrain("all_reduce", shard="gradients"), is_exact=True),
    "shard=parameters": Contender(hpctrain("all_reduce", shard="parameters"), is_exact=True),
    "central": Contender(hpctrain("central"), is_exact=True),
    "parameter_server": Contender(servers("synchronous"), is_exact=True),
    ALONE: Contender(hpctrain("local_sgd", sync_every=2**40)),
}
