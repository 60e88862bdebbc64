"""Measures the common model of three own loops, of which the first has fewer steps than the others' 600.

python -m tests.benchmarks.unequal_loops [--seeds 3]
"""

import argparse
import os
from statistics import mean
from tempfile import TemporaryDirectory

import torch
from torch import nn

import p2pfl
from tests.support.loops import Loops, start

STEPS = 600


def train_site(loops, site, model, inputs, labels, batches):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with p2pfl.gossip(model, optimizer, every=10, **loops.options(f"site-{site}")):
        for batch in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs[batch]), labels[batch]).backward()
            optimizer.step()


def accuracy(data, steps, seed, by_label):
    """Return the common model's accuracy on the classes of the first site, in percent."""
    inputs, labels = data.train.batch(torch.arange(8000))[:2]
    torch.manual_seed(seed)
    owners = labels % 3 if by_label else torch.randint(3, labels.shape)
    loops = Loops(min_peers=3)
    sites = []
    for site, count in enumerate(steps):
        model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
        rows = (owners == site).nonzero()[:, 0]
        batches = rows[torch.randint(len(rows), (STEPS, 32))][:count]
        sites.append((site, model, inputs, labels, batches))
    for future in [start(train_site, loops, *site) for site in sites]:
        future.result()
    inputs, labels = data.test.batch(torch.arange(2000))[:2]
    is_right = model(inputs).argmax(1) == labels
    return 100 * (is_right[labels % 3 == 0] if by_label else is_right).float().mean().item()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    torch.set_num_threads(1)
    data = p2pfl.load_data("mnist10k")
    print("| Steps of the first site | By label | By label, all with that many steps | Equally distributed |")
    print("|---|---|---|---|")
    for few in (540, 450, 300):
        cells = []
        for others, by_label in ((STEPS, True), (few, True), (STEPS, False)):
            scores = [accuracy(data, (few, others, others), seed, by_label) for seed in seeds]
            cells.append(f"{mean(scores):.1f} ({min(scores):.1f} to {max(scores):.1f})")
        print(f"| {few} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    with TemporaryDirectory() as home:
        os.environ["P2PFL_HOME"] = home
        main()
