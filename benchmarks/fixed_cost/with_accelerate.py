"""One rank of Accelerate."""

from __future__ import annotations

from accelerate import Accelerator, DistributedDataParallelKwargs
from torch import distributed, nn
from torch.utils.data import DataLoader

from benchmarks.fixed_cost.torch_model import adam, dataset, evaluate, network
from benchmarks.fixed_cost.work import BATCH_SIZE, Work, serve


def accelerate(work: Work) -> float:
    accelerator = Accelerator(cpu=True, kwargs_handlers=[DistributedDataParallelKwargs(gradient_as_bucket_view=True)])
    model = network(work)
    loader = DataLoader(dataset(work), BATCH_SIZE // accelerator.num_processes)
    model, optimizer, loader = accelerator.prepare(model, adam(model), loader)
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        accelerator.backward(loss)
        optimizer.step()
        loss.item()
    return evaluate(model, loader)


if __name__ == "__main__":
    serve(nn.Flatten, "forward", accelerate)
    if distributed.is_initialized():
        distributed.destroy_process_group()
