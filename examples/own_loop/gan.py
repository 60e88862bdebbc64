"""Trains a GAN, which has two models and two optimizers. Each of three sites has only some of the digits.

Usage: python gan.py SITE, where SITE is 0, 1 or 2
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import softplus

import p2pfl

site = int(sys.argv[1])
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images[labels % 3 == site].float() / 16
generator = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 64), nn.Sigmoid())
critic = nn.Sequential(nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, 1))
generator_optimizer, critic_optimizer = (torch.optim.Adam(part.parameters(), 0.002) for part in (generator, critic))


def train(epochs=60):
    for _ in range(epochs):
        for real in images[torch.randperm(len(images))].chunk(5):
            fake = generator(torch.randn(len(real), 8))
            critic_optimizer.zero_grad()
            (softplus(-critic(real)) + softplus(critic(fake.detach()))).mean().backward()
            critic_optimizer.step()
            generator_optimizer.zero_grad()
            softplus(-critic(fake)).mean().backward()
            generator_optimizer.step()
        peer.average()


with p2pfl.gossip([generator, critic], min_peers=3) as peer:
    train()

print(f"mean brightness of generated digits {generator(torch.randn(500, 8)).mean():.3f}")
torch.save(nn.ModuleList([generator, critic]).state_dict(), f"model-{site}.pt")
