"""A script for torchrun and one for Horovod, on emulated GPUs. Rank 0 prints what a step has needed on each rank."""

import json
import os
import sys

import cuda_emulator
import torch
import torch.distributed as dist

import hpctrain.compat.horovod as hvd
import hpctrain.compat.torch_distributed  # noqa: F401

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % int(sys.argv[1]))
found = {}
for backend in sys.argv[2:]:
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1, bias=False).cuda()
    optimizer = torch.optim.SGD(model.parameters())
    if backend == "horovod":
        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer)
    else:
        default, _, of_model = backend.partition("+")
        dist.init_process_group(default)
        ranks = dist.new_group(backend=of_model) if of_model else None
        model = torch.nn.parallel.DistributedDataParallel(model, process_group=ranks)
    for _ in range(3):
        with cuda_emulator.counted() as counted:
            optimizer.zero_grad()
            model(torch.full((1,), float(os.environ["RANK"]), device="cuda")).backward()
            optimizer.step()
    found[backend] = next(model.parameters()).grad.item(), counted.bytes_to_host, sorted(cuda_emulator.contexts())
    if dist.is_initialized():
        dist.destroy_process_group()
of_ranks = hvd.allgather_object(found)
if hvd.rank() == 0:
    print(json.dumps(of_ranks))
