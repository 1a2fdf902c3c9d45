"""The job as a script for DeepSpeed, with stage 1 of ZeRO: like hpctrain, each rank updates a part of the weights."""

from __future__ import annotations

import deepspeed
from torch import distributed, nn

from benchmarks.trainers import work

CONFIG = {
    "gradient_clipping": 0.0,
    "zero_optimization": {"stage": 1, "reduce_bucket_size": 5_000_000},  # its default would take 2 GB in each rank
}


def main() -> None:
    model = work.network()
    config = CONFIG | {"train_batch_size": work.job().batch_size}
    engine, *_ = deepspeed.initialize(model=model, optimizer=work.adamw(model), lr_scheduler=work.cosine, config=config)
    train, test = work.loader("train", engine.global_rank), work.loader("test", engine.global_rank)
    for epoch in range(work.job().epochs):
        work.set_epoch(train, epoch)
        for images, labels in train:
            engine.backward(nn.functional.cross_entropy(engine(images), labels))
            engine.step()
        loss = work.part_of_test_loss(engine, test)
        distributed.all_reduce(loss)
        if engine.global_rank == 0:
            work.log_test_loss(loss)
        engine.save_checkpoint("checkpoints", "last")
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
