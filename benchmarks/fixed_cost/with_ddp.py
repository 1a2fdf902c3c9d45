"""One rank of the contenders that use only torch."""

from __future__ import annotations

from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.fixed_cost.torch_model import adam, data_loader, evaluate, indexed_batches, network, train
from benchmarks.fixed_cost.work import Work, serve


def plain(work: Work) -> float:
    place = distributed.get_rank(), distributed.get_world_size()
    model = network(work)
    optimizer = adam(model)
    distributed.barrier()
    train(model, optimizer, indexed_batches(work, *place))
    return evaluate(model, indexed_batches(work, *place))


def ddp(work: Work) -> float:
    loader = data_loader(work, distributed.get_rank(), distributed.get_world_size())
    model = DistributedDataParallel(network(work), gradient_as_bucket_view=True)
    train(model, adam(model), loader)
    return evaluate(model.module, loader)


def ddp_tuned(work: Work) -> float:
    place = distributed.get_rank(), distributed.get_world_size()
    model = DistributedDataParallel(network(work), gradient_as_bucket_view=True)
    train(model, adam(model), indexed_batches(work, *place))
    return evaluate(model.module, indexed_batches(work, *place))


if __name__ == "__main__":
    distributed.init_process_group("gloo")
    serve(nn.Flatten, "forward", plain, ddp, ddp_tuned)
    distributed.destroy_process_group()
