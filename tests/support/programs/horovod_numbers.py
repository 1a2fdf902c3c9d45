"""What collectives and optimizers give, for Horovod and for hpctrain: `mpirun -n 2 python horovod_numbers.py MODULE`.

MODULE is horovod.torch or hpctrain.compat.horovod. Each rank prints a line of JSON for each case. Written for the old
Python that Horovod needs.
"""

import json
import os
import sys
from importlib import import_module

import torch

os.environ["HOROVOD_DYNAMIC_PROCESS_SETS"] = "1"
hvd = import_module(sys.argv[1])
hvd.init()
RANK, SIZE = hvd.rank(), hvd.size()
OPTIONS = {
    "plain": {},
    "sum": {"op": hvd.Sum},
    "two passes": {"backward_passes_per_step": 2},
    "divided before": {"gradient_predivide_factor": 4.0},
    "groups": {"groups": 2},
    "num_groups": {"num_groups": 1},
    "adasum": {"op": hvd.Adasum},
}


def numbers(result):
    """All numbers of a result, whatever it is made of."""
    if isinstance(result, torch.Tensor):
        result = result.detach()
        result = result.to_dense() if result.is_sparse else result
        return [str(result.dtype), list(result.shape), *(float(f"{number:.5g}") for number in result.flatten())]
    if isinstance(result, (list, tuple)):
        return [type(result).__name__, *map(numbers, result)]
    return result


def show(case, compute, *args, **kwargs):
    try:
        result = numbers(compute(*args, **kwargs))
    except Exception as error:
        result = type(error).__name__
    print(json.dumps({"case": case, "rank": RANK, "result": result}) + "\n", end="", flush=True)


def own(*shape, dtype=torch.float32):
    return torch.randint(1, 9, shape, generator=torch.Generator().manual_seed(RANK)).to(dtype)


def layers():
    torch.manual_seed(1)
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2)).double()


def inputs(step):
    return torch.randn(5, 3, generator=torch.Generator().manual_seed(100 * step + RANK)).double()


def trained(num_steps=3, **options):
    """The weights after some steps."""
    model = layers()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), **options)
    for step in range(num_steps):
        optimizer.zero_grad()
        for batch in range(options.get("backward_passes_per_step", 1)):
            model(inputs(10 * step + batch)).square().mean().backward()
        optimizer.step()
    return list(model.parameters())


def uneven():
    """Rank r has r + 1 batches."""
    return trained(num_steps=RANK + 1), hvd.join()


def gradient(call):
    tensor = own(2 * SIZE).requires_grad_()
    (call(tensor) * (RANK + 1)).sum().backward()
    return tensor.grad


def sparse(op):
    embedding = torch.nn.Embedding(6, 2, sparse=True)
    torch.nn.init.ones_(embedding.weight)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(embedding.parameters(), lr=1.0), op=op)
    embedding(torch.tensor([0, RANK + 1, RANK + 1])).sum().backward()
    optimizer.step()
    return embedding.weight


def main():
    for dtype in (torch.int32, torch.int64, torch.float32, torch.float64):
        for op in "Average", "Sum", "Min", "Max", "Product":
            for before, after in ((1.0, 1.0), (1.7, 1.0), (1.0, 1.5), (0.5, 3.0)):
                how = {"op": getattr(hvd, op), "prescale_factor": before, "postscale_factor": after}
                show(f"{dtype} {op} {before} {after}", hvd.allreduce, own(6, dtype=dtype), **how)
    negative = torch.tensor([-3, -7 * RANK, 5])
    show("negative", hvd.allreduce, negative)
    show("negative, scaled", hvd.allreduce, negative, op=hvd.Sum, prescale_factor=0.5)
    mixed = [own(5), own(2, dtype=torch.float64)]
    show("Adasum", hvd.grouped_allreduce, [own(5), own(2, 3)], op=hvd.Adasum)
    show("grouped", lambda: hvd.synchronize(hvd.grouped_allreduce_async(mixed)))
    show("allgather", hvd.grouped_allgather, [own(RANK + 1, 2), own(3)])
    show("alltoall", hvd.alltoall, own(2 * SIZE))
    show("alltoall with splits", hvd.alltoall, own(2 * SIZE), splits=[1] * (SIZE - 1) + [SIZE])
    for num_rows in range(1, 2 * SIZE + 2):
        show(f"reducescatter {num_rows}", hvd.reducescatter, own(num_rows, 2), postscale_factor=3.0)
    for call in hvd.allreduce, hvd.allgather, hvd.alltoall, hvd.reducescatter:
        show(f"gradient of {call.__name__}", gradient, call)
    show("gradient of broadcast", gradient, lambda tensor: hvd.broadcast(tensor, SIZE - 1))
    show("other shapes", hvd.allreduce, own(RANK + 1))
    show("other roots", hvd.broadcast, own(2), min(RANK, 1))
    show("too many rows", hvd.alltoall, own(SIZE), splits=[2] * SIZE)
    last = hvd.add_process_set([SIZE - 1])
    show("process set", lambda: [last.ranks, last.process_set_id, last.size(), last.included()])
    show("process set, allreduce", hvd.allreduce, own(3), process_set=last)
    for name, options in OPTIONS.items():
        show(name, trained, **options)
    show("join", uneven)
    show("sparse", lambda: [sparse(hvd.Average), sparse(hvd.Sum)])
    hvd.barrier()


if __name__ == "__main__":
    main()
