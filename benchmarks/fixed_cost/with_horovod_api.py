"""One rank of hpctrain's implementation of Horovod's API."""

from __future__ import annotations

import torch

import hpctrain.compat.horovod as hvd
from benchmarks.fixed_cost.torch_model import adam, evaluate, indexed_batches, network, train
from benchmarks.fixed_cost.work import Work, serve


def horovod_api(work: Work) -> float:
    model = network(work)
    optimizer = hvd.DistributedOptimizer(adam(model), model.named_parameters())
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    train(model, optimizer, indexed_batches(work, hvd.rank(), hvd.size()))
    return evaluate(model, indexed_batches(work, hvd.rank(), hvd.size()))


if __name__ == "__main__":
    hvd.init()
    serve(torch.nn.Flatten, "forward", horovod_api)
