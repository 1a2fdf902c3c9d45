"""Turns the training of a job into DP-SGD."""

from __future__ import annotations

from hpctrain.errors import DataError
from hpctrain.privacy.budget import PrivacyBudget
from hpctrain.privacy.torch_dp_sgd import DpSgd
from hpctrain.train.resume import check_data
from hpctrain.train.tasks.torch_task_stream import TaskStream
from hpctrain.train.trainer import Trainer


def make_private(trainer: Trainer, budget: PrivacyBudget, *, changed: str) -> None:
    """`changed`: the setting data.changed. All ranks; raises InputError on all."""
    run, data = trainer.run, trainer.data
    if isinstance(data.train, TaskStream):
        raise DataError("privacy draws samples by their numbers, so it needs a map-style data set, not a stream")
    budget.set_sampling(len(data.train), trainer.batch_size)
    if changed == "refuse":
        check_data(budget.ledger.content["fingerprint"], data.fingerprint)
    budget.ledger.content["fingerprint"] = {**data.fingerprint}
    trainer.state = {**trainer.state, "data": {}}  # the fingerprint has sums of single samples
    loader = trainer.train_loader
    loader.draw = lambda epoch, index: budget.sample(epoch * loader.batches_per_epoch + index)
    dp_sgd = trainer.synchronizer.privacy = DpSgd(trainer.engine.module, budget, run.world, run.note)
    run.at_end(dp_sgd.close)
    run.at_end(lambda: setattr(trainer.synchronizer, "privacy", None))
    budget.plan(trainer.total_steps)
    run.note(
        "privacy: training metrics and notes on the data are withheld. Not protected: the test data, the number of "
        "samples, and the names of classes and categories"
    )
