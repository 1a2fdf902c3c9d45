"""The job as a script for Accelerate, whose manual starts ranks on CPUs with mpirun."""

from __future__ import annotations

from accelerate import Accelerator, DistributedDataParallelKwargs
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.trainers import work


def main() -> None:
    of_ddp = DistributedDataParallelKwargs(gradient_as_bucket_view=True)
    accelerator = Accelerator(cpu=True, step_scheduler_with_optimizer=False, kwargs_handlers=[of_ddp])
    batch_size = work.job().batch_size // accelerator.num_processes
    train = DataLoader(work.samples("train"), batch_size, shuffle=work.job().shuffle)
    test = DataLoader(work.samples("test"), batch_size)
    model = work.network()
    optimizer = work.adamw(model)
    model, optimizer, schedule, train, test = accelerator.prepare(model, optimizer, work.cosine(optimizer), train, test)
    for _ in range(work.job().epochs):
        for images, labels in train:
            optimizer.zero_grad()
            accelerator.backward(nn.functional.cross_entropy(model(images), labels))
            optimizer.step()
            schedule.step()
        loss = accelerator.reduce(work.part_of_test_loss(model, test), "sum")
        if accelerator.is_main_process:
            work.log_test_loss(loss)
        accelerator.save_state("last")
    accelerator.end_training()


if __name__ == "__main__":
    main()
