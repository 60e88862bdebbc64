"""Trains a small CNN with a plain PyTorch loop. Each of three sites has only some of the digits.

Usage: python plain.py SITE, where SITE is 0, 1 or 2
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

site = int(sys.argv[1])
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images, is_test = images.float().view(-1, 1, 8, 8) / 16, torch.arange(len(labels)) % 5 == 0
is_local = ~is_test & (labels % 3 == site)
loader = DataLoader(TensorDataset(images[is_local], labels[is_local]), batch_size=16, shuffle=True)
model = nn.Sequential(nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(), nn.Linear(576, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.03)


def train(loader):
    for _ in range(16):
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()


with p2pfl.gossip(model, optimizer, min_peers=3) as peer:
    loader = peer.prepare(loader)
    train(loader)

print(f"score {(model.eval()(images[is_test]).argmax(1) == labels[is_test]).float().mean():.3f}")
torch.save(model.state_dict(), f"model-{site}.pt")
