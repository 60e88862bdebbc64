"""Runs the workload of `p2pfl bench simulate --beside flower` in Flower with a LeNet, for `own_models.py`."""

import importlib
import sys
from pathlib import Path

from torch import nn

sys.path.append(str(Path(__file__).resolve().parents[2] / "p2pfl/bench/beside"))
flower = importlib.import_module("flower")
train_mlp = flower.train


def build_lenet(workload):
    stages = [(nn.Conv2d(*channels, 5), nn.ReLU(), nn.MaxPool2d(2)) for channels in ((1, 8), (8, 16))]
    head = nn.Flatten(), nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 10)
    return nn.Sequential(nn.Unflatten(1, (1, 28, 28)), *stages[0], *stages[1], *head)


def train(message, context):
    """Train one client. Ray's workers import this module to find the function, and so replace the model too."""
    return train_mlp(message, context)


if __name__ == "__main__":
    flower.train, flower._build_model = importlib.import_module("flower_lenet").train, build_lenet
    flower.main(sys.argv[1])
else:
    flower._build_model = build_lenet
