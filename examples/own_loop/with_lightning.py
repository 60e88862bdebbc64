"""Trains an MLP with Lightning. Each of three sites has only some of the digits.

Usage: python with_lightning.py SITE, where SITE is 0, 1 or 2
"""

import sys

import lightning
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from p2pfl.lightning import GossipCallback


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.2)


site = int(sys.argv[1])
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images, is_test = images.float() / 16, torch.arange(len(labels)) % 5 == 0
is_local = ~is_test & (labels % 3 == site)
model = Classifier()
trainer = lightning.Trainer(
    max_steps=600,
    accumulate_grad_batches=2,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    callbacks=[GossipCallback(every=10, min_peers=3)],
)
trainer.fit(model, DataLoader(TensorDataset(images[is_local], labels[is_local]), batch_size=16, shuffle=True))

print(f"score {(model.layers(images[is_test]).argmax(1) == labels[is_test]).float().mean():.3f}")
torch.save(model.state_dict(), f"model-{site}.pt")
