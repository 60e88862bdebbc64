"""Predicts heart disease at four hospitals, which scale alike, stop together, and keep the same best epoch.

Usage: python hospitals.py SITE, where SITE is 0, 1, 2 or 3
"""

import sys
from copy import deepcopy
from importlib.resources import files
from math import inf

import pandas as pd
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

PATIENCE = 5

site = int(sys.argv[1])
torch.manual_seed(site)
table = pd.read_csv(files("p2pfl.data.sources") / "heart.csv")
is_local = table["hospital"] == table["hospital"].unique()[site]
columns = pd.get_dummies(table.drop(columns=["hospital", "ill"]))  # the same columns at every site
inputs = torch.tensor(columns[is_local].to_numpy("float32"))
targets = torch.tensor((table["ill"] == "yes")[is_local].to_numpy("float32"))[:, None]
fold = torch.arange(len(inputs)) % 5
train, validation, test = fold > 1, fold == 1, fold == 0
model = nn.Sequential(nn.Linear(inputs.shape[1], 32), nn.ReLU(), nn.Linear(32, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
criterion = nn.BCEWithLogitsLoss()

with p2pfl.gossip(model, optimizer, min_peers=4) as peer:
    rows = inputs[train].double()
    own = {"known": rows.isfinite().double(), "x": rows.nan_to_num(), "square": rows.nan_to_num().square()}
    pooled = peer.mean({name: cells.mean(0) for name, cells in own.items()}, weight=len(rows))
    mean = pooled["x"] / pooled["known"]
    std = (pooled["square"] / pooled["known"] - mean.square()).sqrt()
    inputs = ((inputs - mean) / std).nan_to_num().float()  # an empty cell gets the mean

    loader = peer.prepare(DataLoader(TensorDataset(inputs[train], targets[train]), batch_size=16, shuffle=True))
    best_loss, best_epoch = inf, 0
    for epoch in range(100):
        for batch, labels in loader:
            optimizer.zero_grad()
            criterion(model(batch), labels).backward()
            optimizer.step()
        loss = peer.mean(criterion(model(inputs[validation]), targets[validation]), weight=validation.sum())
        if loss < best_loss:
            best_loss, best_epoch, best = loss, epoch, deepcopy(model.state_dict())
        elif epoch - best_epoch >= PATIENCE:
            break

model.load_state_dict(best)
save_file({**best, "mean": mean, "std": std}, f"model-{site}.safetensors")
accuracy = ((model(inputs[test]) > 0) == targets[test]).float().mean()
print(f"score of epoch {best_epoch + 1} of {epoch + 1} on this hospital's test patients: {accuracy:.3f}")
