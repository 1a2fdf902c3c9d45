"""One small training, written for each way in. Tests copy this file, and set `MISTAKE` in the copy."""

from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import hpctrain

MISTAKE = ""
BATCH_SIZE = 12


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        norm = nn.BatchNorm1d(8) if MISTAKE in ("batch norm", "last batch") else nn.Identity()
        self.backbone = nn.Sequential(
            nn.Linear(4, 8), norm, nn.Dropout(0.3 if MISTAKE == "eval" or "dropout" in MISTAKE else 0.0)
        )
        self.teacher = nn.Sequential(nn.Linear(4, 2), nn.Dropout()).requires_grad_(False)
        self.head = nn.Linear(8, 2)
        self.register_buffer("passes", torch.tensor(0))
        self.temperature = 1.0
        self.train()

    def train(self, mode=True):
        super().train(mode)
        self.teacher.eval()
        self.backbone.train(mode and MISTAKE != "eval")
        return self

    def forward(self, inputs):
        outputs = self.head(self.backbone(inputs)) + self.teacher(inputs)
        if MISTAKE == "nan" and self.training:  # the gradients stay finite
            self.passes += 1
            outputs = outputs + torch.tensor([-torch.inf if self.passes == 3 else 0.0, 0.0])
        if MISTAKE == "lost variable" and self.training:
            self.temperature *= 0.9
            outputs = outputs / self.temperature
        return outputs


class Points(torch.utils.data.Dataset):
    def __init__(self):
        seed = Path(__file__).stat().st_size if MISTAKE == "other samples" else 0  # as if unseeded
        self.points = torch.randn(len(self), 4, generator=torch.Generator().manual_seed(seed))

    def __len__(self):
        return 4 * BATCH_SIZE + 3 * (MISTAKE == "last batch")

    def __getitem__(self, index):
        if MISTAKE == "same batch, dropout":  # the samples of a batch are equal
            index //= BATCH_SIZE
        point = self.points[0 if MISTAKE == "same batch" else index]
        return {"inputs": point, "labels": int(point[0] > 0)}


def losses(outputs, labels):
    return cross_entropy(outputs, labels, reduction="none")


def disturb(model):
    if MISTAKE == "other weights":
        model.head.bias.data += torch.distributed.get_rank()


class Classify(hpctrain.Task):
    def model(self):
        return Net()

    def datasets(self):
        return Points(), None

    def inputs(self, batch):
        return batch["inputs"]

    def loss(self, outputs, batch):
        return losses(outputs, batch["labels"])


def network():
    return Net()


def loop(run):
    model = Net()
    optimizer = torch.optim.Adam(model.parameters())
    if MISTAKE != "other weights":
        hpctrain.distribute(model, optimizer, group=run.world)
    run.track(model=model, optimizer=optimizer)
    loader = run.loader(Points(), BATCH_SIZE, shuffle=False)
    for _ in run.epochs(3):
        for batch in loader:
            model.train()
            optimizer.zero_grad()
            loss = run.mean(losses(model(batch["inputs"]), batch["labels"]))
            loss.backward()
            optimizer.step()
            model.eval()  # as for an evaluation before the step ends
            run.step(loss=loss, best_loss=torch.inf)


def lightning(run):
    from lightning.pytorch import LightningModule, Trainer

    class Lit(Net, LightningModule):
        def training_step(self, batch):
            disturb(self)
            return losses(self(batch["inputs"]), batch["labels"]).mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    trainer = Trainer(accelerator="cpu", devices=run.world.size, strategy="ddp", max_epochs=3, **quiet)
    trainer.fit(Lit(), torch.utils.data.DataLoader(Points(), BATCH_SIZE // run.world.size))


def transformers(run):
    from transformers import Trainer, TrainingArguments

    class WithLoss(Net):
        def forward(self, inputs, labels):
            disturb(self)
            return {"loss": losses(super().forward(inputs), labels).mean()}

    arguments = TrainingArguments(
        run.dir.parent / "trainer",
        per_device_train_batch_size=BATCH_SIZE // run.world.size,
        use_cpu=True,
        ddp_backend="gloo",
        save_strategy="no",
        disable_tqdm=True,
    )
    Trainer(WithLoss(), arguments, train_dataset=Points()).train()
