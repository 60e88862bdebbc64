"""Compares two loops that use `p2pfl.gossip` with the same loops alone, for many optimizers.

pip install schedulefree prodigyopt dadaptation madgrad lion-pytorch pytorch-optimizer timm
python -m tests.benchmarks.loop_optimizers                  # target: together is at most 1 point below alone
python -m tests.benchmarks.loop_optimizers --by-label Adam  # one site has the even digits, and one the odd digits
"""

import argparse
import logging
import os
from logging.handlers import BufferingHandler
from pkgutil import resolve_name
from statistics import mean
from tempfile import TemporaryDirectory

import torch
from torch import nn

import p2pfl
from tests.support.loops import Loops, start

STEPS = 400
EVERY = 20
BUILT_IN = [name for name in torch.optim.__all__ if name[0].isupper() and name != "Optimizer"]
PACKAGES = dict.fromkeys(BUILT_IN, "torch.optim") | {
    "AdamWScheduleFree": "schedulefree",
    "SGDScheduleFree": "schedulefree",
    "Prodigy": "prodigyopt",
    "DAdaptAdam": "dadaptation",
    "DAdaptSGD": "dadaptation",
    "MADGRAD": "madgrad",
    "Lion": "lion_pytorch",
    "Ranger": "pytorch_optimizer",
    "SAM": "pytorch_optimizer",
    "Lookahead": "timm.optim",
    "Adan": "timm.optim",
    "Lamb": "timm.optim",
}
OPTIONS = {
    "SGD": {"lr": 0.05, "momentum": 0.9},
    "ASGD": {"lr": 0.1},
    "LBFGS": {"max_iter": 2, "history_size": 10, "line_search_fn": "strong_wolfe", "max_eval": 10},
    "Muon": {"lr": 0.01},
    "RMSprop": {"lr": 0.001},
    "SGDScheduleFree": {"lr": 0.3},
    "MADGRAD": {"lr": 0.001},
    "Lion": {"lr": 0.0005},
    "Ranger": {"lr": 0.01},
    "SAM": {"base_optimizer": torch.optim.SGD, "lr": 0.1},
    "Adan": {"lr": 0.005},
    "Lamb": {"lr": 0.01},
}
FULL_BATCH = ("LBFGS", "Rprop")  # these methods assume exact gradients


def create_optimizer(name, model):
    kind = resolve_name(f"{PACKAGES[name]}:{name}")
    parameters = list(model.parameters())
    if name == "Lookahead":
        return kind(torch.optim.Adam(parameters, lr=0.003))
    if name == "Muon":
        parameters = [parameter for parameter in parameters if parameter.ndim == 2]
    return kind(parameters, **OPTIONS.get(name, {}))


class DigitSite:
    def __init__(self, name, number, seed, data, by_label):
        inputs, labels = data
        is_local = (labels if by_label else torch.arange(len(labels))) % 2 == number
        self.inputs = inputs[is_local]
        self.labels = labels[is_local]
        self.name = f"site-{number}"
        torch.manual_seed(2 * seed + number)
        self.model = nn.Sequential(nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))
        self.optimizer = create_optimizer(name, self.model)
        self.batches = torch.randint(len(self.labels), (STEPS, 32))
        self.every = EVERY
        if name in FULL_BATCH:
            self.batches = [slice(None)] * (STEPS // 10)
            self.every = EVERY // 4
        if hasattr(self.optimizer, "train"):
            self.optimizer.train()

    def step(self, batch):
        def closure():
            self.model.zero_grad()
            loss = nn.functional.cross_entropy(self.model(self.inputs[batch]), self.labels[batch])
            loss.backward()
            if isinstance(self.optimizer, torch.optim.SparseAdam):
                for parameter in self.model.parameters():
                    parameter.grad = parameter.grad.to_sparse(1)
            return loss

        if type(self.optimizer).__name__ == "SAM":
            closure()
        self.optimizer.step(torch.enable_grad()(closure))

    def train(self):
        for batch in self.batches:
            self.step(batch)

    def train_with(self, loops):
        with p2pfl.gossip(self.model, self.optimizer, every=self.every, **loops.options(self.name)):
            self.train()

    def accuracy(self, inputs, labels):
        if hasattr(self.optimizer, "eval"):
            self.optimizer.eval()
        return 100 * (self.model(inputs).argmax(1) == labels).float().mean().item()


def compare(name, seed, train, test, by_label):
    """Return the mean accuracy of the sites alone, and the lowest one together."""
    alone = [DigitSite(name, number, seed, train, by_label) for number in range(2)]
    for site in alone:
        site.train()
    together = [DigitSite(name, number, seed, train, by_label) for number in range(2)]
    loops = Loops(min_peers=2)
    for future in [start(site.train_with, loops) for site in together]:
        future.result()
    return mean(site.accuracy(*test) for site in alone), min(site.accuracy(*test) for site in together)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(PACKAGES))
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--by-label", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    data = p2pfl.load_data("mnist10k")
    train = data.train.batch(torch.arange(8000))[:2]
    test = data.test.batch(torch.arange(2000))[:2]
    warnings = BufferingHandler(capacity=10_000)
    warnings.setLevel(logging.WARNING)
    logging.getLogger("p2pfl").addHandler(warnings)
    print("| optimizer | package | alone | together |\n|---|---|---|---|")
    for name in arguments.names:
        scores = [compare(name, seed, train, test, arguments.by_label) for seed in range(arguments.seeds)]
        alone, together = map(mean, zip(*scores, strict=True))
        print(f"| {name} | `{PACKAGES[name]}` | {alone:.1f} | {together:.1f} |", flush=True)
    print("Warnings:", sorted({record.getMessage() for record in warnings.buffer}))


if __name__ == "__main__":
    with TemporaryDirectory() as home:
        os.environ["P2PFL_HOME"] = home
        main()
