"""A Lightning script that knows nothing of hpctrain. Its arguments are features, and FAULT disturbs it."""

import enum
import hashlib
import importlib
import multiprocessing
import os
import pickle
import runpy
import signal
import sys
from argparse import Namespace
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path

import torch
import torchmetrics
from omegaconf import OmegaConf
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset

has = set(sys.argv[1:]).__contains__
pl = importlib.import_module("pytorch_lightning" if has("old_name") else "lightning.pytorch")
RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])


class Phase(enum.Enum):
    EARLY = 1
    LATE = 2


@dataclass
class Count:
    batches: int = 0


class Samples(Dataset):
    def __len__(self):
        return 24

    def __getitem__(self, index):
        noise = 0 if has("persistent") else torch.rand(4) / 10
        return (torch.arange(4.0) * index).sin() + noise


class Stream(IterableDataset):
    def __iter__(self):
        return (Samples()[index] for index in torch.randperm(12).tolist())


class RotatingSampler:
    passes = 0

    def __len__(self):
        return 12

    def __iter__(self):
        self.passes += 1
        return iter((torch.randperm(12) + self.passes + RANK).tolist())


class Model(pl.LightningModule):
    def __init__(self, options, kind, phase, config, lr=0.05):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.body = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), kind(), nn.Dropout(0.2))
        self.head = nn.Linear(4, 1)
        self.mean = torchmetrics.MeanMetric()
        self.automatic_optimization = not has("manual")
        self.outputs = []
        self.history = []
        self.scale = 1.0

    def loss(self, batch):
        return (self.head(self.body(batch)).float() - batch[:, :1]).square().mean()

    def on_train_epoch_start(self):
        self.scale *= 0.9
        self.head.bias.data += torch.rand(()) / 100

    def training_step(self, batch, index):
        loss = self.loss(torch.cat(batch) if has("loaders") else batch) * self.scale
        self.log("train_loss", loss, on_epoch=True, sync_dist=True, batch_size=3)
        self.mean(loss.detach())
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        self.outputs.append(loss.detach())
        if has("manual"):
            self.manual_backward(loss)
            for optimizer in self.optimizers()[: 1 + index % 2]:
                optimizer.step()
                optimizer.zero_grad()
        return loss

    def on_train_epoch_end(self):
        metrics = sorted((name, float(value)) for name, value in self.trainer.callback_metrics.items())
        self.history.append((float(torch.stack(self.outputs).mean()), metrics))
        self.outputs.clear()

    def validation_step(self, batch, index):
        self.log("val_loss", self.loss(batch) + self.current_epoch, sync_dist=True)

    def score(self, batch, index):
        self.log("test_loss", self.loss(batch), sync_dist=True)

    def configure_optimizers(self):
        if has("manual"):
            return [torch.optim.Adam(part.parameters(), 0.05) for part in (self.body, self.head)]
        optimizer = torch.optim.Adam(self.parameters(), self.hparams.lr, betas=self.hparams.config.betas)
        if has("one_cycle"):
            cycle = lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": cycle, "interval": "step"}]
        return [optimizer], [
            {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.95), "interval": "step"},
            {"scheduler": lr_scheduler.MultiStepLR(optimizer, [1, 2], 0.8)},
            {"scheduler": lr_scheduler.ReduceLROnPlateau(optimizer, patience=0), "monitor": "val_loss"},
        ]

    def loader(self, data, **options):
        workers = int(has("workers") or has("persistent"))
        return DataLoader(data, 3, num_workers=workers, persistent_workers=has("persistent"), **options)

    def train_dataloader(self):
        if has("stream"):
            return self.loader(Stream())
        if has("loaders"):
            short = self.loader(Subset(Samples(), range(6)), shuffle=True)
            return [self.loader(Samples(), sampler=RotatingSampler()), short]
        if has("sampler"):
            return self.loader(Samples(), sampler=RotatingSampler())
        if has("reload"):
            return self.loader(Subset(Samples(), (torch.randperm(24) + self.current_epoch).tolist()))
        return self.loader(Samples(), shuffle=True)

    def val_dataloader(self):
        return self.loader(Subset(Samples(), range(12)))

    test_dataloader = val_dataloader
    test_step = score


class OddState(pl.Callback):
    def __init__(self):
        self.state = {"phase": Phase.EARLY, "count": Count(), "kind": nn.Tanh, "options": Namespace(seen={})}

    def on_train_batch_end(self, trainer, *_):
        self.state["options"].seen[self.state["phase"]] = trainer.global_step
        self.state["phase"] = Phase.LATE
        self.state["count"].batches += 1

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Teacher(pl.Callback):
    """It has no state_dict(), and pulls the head towards its own moving average."""

    def on_fit_start(self, trainer, module):
        self.mean, self.generator = deepcopy(module.head), torch.Generator().manual_seed(RANK)

    def on_train_batch_end(self, trainer, module, *_):
        self.mean.weight.data.lerp_(module.head.weight.data, 0.1 + torch.rand((), generator=self.generator).item() / 10)
        module.head.weight.data.lerp_(self.mean.weight.data, 0.5)
        module.head.bias.data.lerp_(self.mean.bias.data, 0.1)


class Fault(pl.Callback):
    """FAULT is such as "SIGTERM train 3": at the third training batch of this launch."""

    count = 0

    def disturb(self, place, module):
        what, where, when = os.environ.get("FAULT", "- - 0").split()
        Fault.count += where == place
        if where != place or Fault.count != int(when):
            return
        if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
            return
        if what == "should_stop":
            module.trainer.should_stop = True
            return
        if what == "nan":
            module.head.weight.data.fill_(float("nan"))
            return
        for process in (*multiprocessing.active_children(), multiprocessing.current_process()):
            os.kill(process.pid or os.getpid(), signal.Signals[what])

    def on_train_batch_start(self, trainer, module, *_):
        if RANK == 0:
            print("trains a batch", flush=True)
        if has("pickles"):
            pickle.dumps([trainer.callbacks, trainer.fit_loop._combined_loader])
        self.disturb("train", module)

    def on_validation_batch_start(self, trainer, module, *_):
        if not trainer.sanity_checking:
            self.disturb("validation", module)


def make_trainer(fold, odd_state):
    callbacks = [Fault(), odd_state, pl.callbacks.ModelCheckpoint(monitor="val_loss")]
    options = {"max_epochs": 3 if has("longer") else 2, "strategy": "ddp"}
    if has("early"):
        callbacks.append(pl.callbacks.EarlyStopping("val_loss", patience=2))
        options.update(max_epochs=9)
    if has("averaging"):
        callbacks.append(pl.callbacks.WeightAveraging())
    if has("teacher"):
        callbacks.append(Teacher())
    if has("swa"):
        callbacks.append(pl.callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2))
    if has("accumulate"):
        options.update(accumulate_grad_batches=2, val_check_interval=3)
    if has("max_steps"):
        options.update(max_epochs=None, max_steps=6, val_check_interval=2)
    if has("slurm"):
        os.environ.update(SLURM_JOB_ID="1", SLURM_NTASKS=str(RANKS), SLURM_NTASKS_PER_NODE=str(RANKS))
        os.environ.update(SLURM_PROCID=str(RANK), SLURM_LOCALID=str(RANK), SLURM_NODEID="0")
        environments = importlib.import_module(f"{pl.__name__}.plugins.environments")
        options.update(plugins=[environments.SLURMEnvironment(requeue_signal=signal.SIGHUP)])
    if has("sharded"):  # the real one needs GPUs
        options.update(strategy=type("DeepSpeedStrategy", (pl.strategies.DDPStrategy,), {})())
    return pl.Trainer(
        accelerator="gpu" if has("gpu") else "cpu",
        devices=RANKS,
        callbacks=callbacks,
        default_root_dir=f"fold{fold}",
        logger=pl.loggers.CSVLogger(f"fold{fold}"),
        log_every_n_steps=2,
        precision=next((f"{bits}-mixed" for bits in ("bf16", "16") if has(bits)), 32),
        use_distributed_sampler=not has("loaders"),
        reload_dataloaders_every_n_epochs=2 * has("reload"),
        enable_progress_bar=has("bar"),
        enable_model_summary=False,
        **options,
    )


def digest(model):
    weights = model.state_dict().values()
    return hashlib.sha256(b"".join(tensor.cpu().numpy().tobytes() for tensor in weights)).hexdigest()


def main():
    if has("lost_name"):
        rename = runpy.run_path(str(Path(__file__).parents[1] / "renamed_names.py"))["rename"]
        rename([pl.loops._FitLoop], "_should_reload_train_dl")
    pl.seed_everything(1, workers=has("old_name"))
    torch.manual_seed(RANK)
    for fold in range(1 + has("folds")):
        result = Path(f"result-{fold}-{RANK}.txt")
        if has("skips") and result.exists():
            continue
        model = Model(Namespace(fold=fold), nn.Tanh, Phase.EARLY, OmegaConf.create({"betas": [0.8, 0.9]}))
        odd_state = OddState()
        trainer = make_trainer(fold, odd_state)
        if has("tuner"):
            pl.tuner.Tuner(trainer).lr_find(model, num_training=14, min_lr=1e-3, early_stop_threshold=None)
        trainer.fit(model, ckpt_path=os.environ.get("CKPT_PATH"))
        if has("phases"):
            trainer.fit_loop.max_epochs += 1
            trainer.fit(model)
        lines = [digest(model), trainer.global_step, trainer.current_epoch, odd_state.state, *model.history]
        lines += [trainer.test(ckpt_path="best", verbose=False), digest(model)]
        result.write_text("\n".join(map(str, lines)))


os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # Lightning's own files hold the classes above
if __name__ == "__main__":
    main()
