"""Runs one rank of a site with two processes, and prints its weights. `trainers.py` describes the model.

python -m tests.support.rank_script KIND ADDRESS_OF_THE_NEIGHBOR, with the environment variables of torchrun
"""

import os
import sys
from contextlib import nullcontext

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import p2pfl
from p2pfl.live.access.discovery import no_discovery
from p2pfl.loop.peer import rank_channel

SAMPLES = [{"labels": torch.ones(1)}] * 6


class Module(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.tensor([-100.0]))
        self.frozen = nn.Parameter(torch.zeros(1), requires_grad=False)

    def forward(self, labels):
        return {"loss": -self.weight.sum()}


def train_in_loop(kind, options):
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    model = Module()
    wrapped = DistributedDataParallel(model)
    optimizer = torch.optim.SGD([model.weight], lr=1)
    if kind == "only rank 0":
        rank_channel._ENTRY_WAIT_S = 0
    with nullcontext() if kind == "only rank 0" and rank else p2pfl.gossip(model, optimizer, **options) as peer:
        loader = peer.prepare(DataLoader(SAMPLES, sampler=DistributedSampler(SAMPLES)))
        for epoch in range(3):
            loader.sampler.set_epoch(epoch)
            for batch in loader:
                optimizer.zero_grad()
                wrapped(**batch)["loss"].backward()
                optimizer.step()
        if kind == f"rank {rank} raises":
            raise ZeroDivisionError
        if kind == f"rank {rank} dies":
            os._exit(1)
    return model, peer


def take_means(kind, options):
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    model = Module()
    wrapped = DistributedDataParallel(model)
    with p2pfl.gossip(wrapped.module, **options | {"every": None}) as peer:
        print("mean", peer.mean({"loss": torch.tensor([2.0, 6.0][rank])}, weight=[1, 3][rank])["loss"].item())
        peer.mean({"other" if kind == "means of other ranks" and rank else "own": 1.0})
    return model, peer


def train_with_lightning(_, options):
    import lightning

    from p2pfl.lightning import GossipCallback

    class Trained(Module, lightning.LightningModule):
        def training_step(self, batch):
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD([self.weight], lr=1)

    model = Trained()
    callback = GossipCallback(**options)
    settings = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "logger": False, "enable_progress_bar": False}
    lightning.Trainer(max_epochs=3, callbacks=[callback], **settings).fit(model, DataLoader(SAMPLES))
    return model, callback.peer


def train_with_transformers(_, options):
    from transformers import Trainer, TrainingArguments

    from p2pfl.huggingface import GossipCallback

    model = Module()
    callback = GossipCallback(**options)
    settings = {"optim": "sgd", "learning_rate": 1, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    arguments = TrainingArguments("out", per_device_train_batch_size=1, use_cpu=True, report_to=[], **settings)
    Trainer(model, arguments, train_dataset=SAMPLES, callbacks=[callback]).train()
    return model, callback.peer


def main(kind, address):
    train = {"lightning": train_with_lightning, "transformers": train_with_transformers}.get(kind, train_in_loop)
    train = take_means if kind.startswith("means") else train
    options = {"name": "ranks", "every": 4, "peers": [address], "discovery": no_discovery, "port": 0}
    try:
        model, peer = train(kind, options)
    except ZeroDivisionError:
        sys.stdin.read()  # the process stays alive
    else:
        print("result", model.weight.item(), model.frozen.item(), peer.result.common_model["agreed"])
    distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
