"""Runs a guide's snippet that scales and stops together, and saves its last epoch and its best weights.

python -m tests.support.joint_snippets KIND SITE, where KIND is a key of `TRAININGS`, and SITE is 0, 1 or 2
"""

import copy
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

GUIDES = Path(__file__).resolve().parents[2] / "docs" / "guides"
criterion = nn.CrossEntropyLoss()


def draw_rows(site, count):
    """Return rows whose scale differs between the sites, and noisy labels."""
    draws = torch.Generator().manual_seed(count + site)
    rows = torch.randn(count, 4, generator=draws) + site - 1
    return 100 + 30 * rows, (rows[:, 0] + 2 * torch.randn(count, generator=draws) > 0).long()


TRAIN = [draw_rows(site, count) for site, count in enumerate((320, 150, 64))]
VALIDATION = [draw_rows(site, count) for site, count in enumerate((60, 40, 20))]


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 2))
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("std", torch.ones(4))

    def forward(self, rows, labels):
        logits = self.layers((rows - self.mean) / self.std)
        return {"loss": criterion(logits, labels), "logits": logits}


def run_snippet(page, file, site, **names):
    """Run a block of a guide with a site's data and further names, and return its variables."""
    source = (GUIDES / page).read_text(encoding="utf-8").partition(f"```python {file}\n")[2].partition("```")[0]
    names |= zip(("rows", "targets", "val_rows", "val_targets"), (*TRAIN[site], *VALIDATION[site]), strict=True)
    exec(source, names)
    return SimpleNamespace(**names)


def train_in_loop(site):
    model = Classifier().layers
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def train_one_epoch(loader):
        for rows, labels in loader:
            optimizer.zero_grad()
            criterion(model(rows), labels).backward()
            optimizer.step()

    names = {"model": model, "optimizer": optimizer, "criterion": criterion, "train_one_epoch": train_one_epoch}
    imported = {"copy": copy, "p2pfl": p2pfl, "DataLoader": DataLoader, "TensorDataset": TensorDataset}
    script = run_snippet("own_loop.md", "together.py", site, **names, **imported)
    return script.epoch, {**model.state_dict(), "mean": script.mean, "std": script.std}


def train_with_lightning(site):
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    from p2pfl.lightning import GossipCallback

    class Module(Classifier, lightning.LightningModule):
        def training_step(self, batch):
            return self(*batch)["loss"]

        def validation_step(self, batch):
            self.log("val_loss", self(*batch)["loss"])

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.01)

    names = {kind.__name__: kind for kind in (lightning, GossipCallback, EarlyStopping, ModelCheckpoint)}
    trainer = run_snippet("trainers.md", "joint_lightning.py", site, **names).trainer
    trainer.checkpoint_callback.dirpath = f"site-{site}"
    trainer.loggers = []  # the sites would share its folder
    trainer.fit(Module(), *(DataLoader(TensorDataset(*data[site]), 32) for data in (TRAIN, VALIDATION)))
    return trainer.current_epoch, torch.load(trainer.checkpoint_callback.best_model_path)["state_dict"]


def train_with_transformers(site):
    import transformers

    from p2pfl.huggingface import GossipCallback

    datasets = {
        name: [{"rows": row, "labels": label} for row, label in zip(*data[site], strict=True)]
        for name, data in (("train_dataset", TRAIN), ("eval_dataset", VALIDATION))
    }
    names = {"model": Classifier(), "datasets": datasets, "folder": f"site-{site}"}
    imported = {"transformers": transformers, "GossipCallback": GossipCallback}
    trainer = run_snippet("trainers.md", "joint_transformers.py", site, **names, **imported).trainer
    trainer.train()
    return trainer.state.epoch, load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")


TRAININGS = {"loop": train_in_loop, "lightning": train_with_lightning, "transformers": train_with_transformers}

if __name__ == "__main__":
    kind, site = sys.argv[1], int(sys.argv[2])
    torch.manual_seed(site)
    torch.save(TRAININGS[kind](site), f"result-{site}.pt")
