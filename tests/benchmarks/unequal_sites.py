"""Measures the model that unequal sites get from ten epochs, beside training alone and FedAvg in plain PyTorch.

python -m tests.benchmarks.unequal_sites [--seeds 3] [SCENARIO ...]

Each site draws its own classes ten times as often as the others, unless the scenario has another `skew`.
Scores are the accuracy on all classes, of the model that the largest site keeps. If another site keeps a worse one, its
score follows in parentheses.
"""

import argparse
import multiprocessing
import os
import time
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from statistics import mean
from tempfile import TemporaryDirectory

import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader

import p2pfl

EPOCHS = 10
FIVE_SITES = (2400, 1600, 1000, 600, 300)
DISJOINT = {"sizes": (3500, 500), "skew": 1e9}
NOISY = {"sizes": (3000, 400, 100), "skew": 1.0, "model": "noisy"}
SECURE = {"secure": True, "topology": "complete"}


@dataclass(frozen=True)
class Scenario:
    sizes: tuple = (3000, 1000, 300)
    skew: float = 10.0
    model: str = "mlp"
    scales_and_clips: bool = False
    schedule: str = ""
    keeps: str = "last"
    trainer: str = ""
    unprepared: tuple = ()  # numbers of sites
    batch_sizes: tuple = (32,) * 5
    accumulation: tuple = (1,) * 5
    restarts: bool = False  # whether the second site fails after six epochs, and starts again from nothing
    options: dict = field(default_factory=dict)


SCENARIOS = {
    "prepared": Scenario(),
    "unprepared": Scenario(unprepared=(0, 1, 2)),
    "largest-unprepared": Scenario(unprepared=(0,)),
    "smallest-unprepared": Scenario(unprepared=(2,)),
    "batch-sizes": Scenario(batch_sizes=(64, 32, 8)),
    "accumulation": Scenario(accumulation=(1, 4, 2)),
    "examples": Scenario(options={"weighting": "examples"}),
    "best-epoch": Scenario(keeps="best"),
    "ema": Scenario(keeps="ema"),
    "shared-ema": Scenario(keeps="shared ema"),
    "plateau": Scenario(schedule="plateau"),
    "early-cosine": Scenario(schedule="early cosine"),
    "restart": Scenario(schedule="cosine", restarts=True),
    "cnn": Scenario(model="cnn", schedule="cosine"),
    "table": Scenario(model="table"),
    "lightning": Scenario(trainer="lightning"),
    "transformers": Scenario(trainer="transformers"),
    "disjoint": Scenario(**DISJOINT),
    "disjoint-examples": Scenario(**DISJOINT, options={"weighting": "examples"}),
    "disjoint-cnn": Scenario(**DISJOINT, model="cnn", scales_and_clips=True),
    "noisy": Scenario(**NOISY),
    "noisy-peers": Scenario(**NOISY, options={"weighting": "peers"}),
    "five-best-epoch": Scenario(FIVE_SITES, keeps="best"),
    "ring": Scenario(FIVE_SITES, options={"topology": "ring"}),
    "ring-best-epoch": Scenario(FIVE_SITES, keeps="best", options={"topology": "ring"}),
    "secure": Scenario(FIVE_SITES, options=SECURE),
    "secure-unprepared": Scenario(FIVE_SITES, unprepared=(0, 1, 2, 3, 4), options=SECURE),
}


@cache
def load_rows(kind):
    """Return the inputs and labels of 8,000 training rows, followed by 2,000 test rows. Tables are synthetic."""
    if kind in ("table", "noisy"):
        from sklearn.datasets import make_classification

        inputs, labels = make_classification(
            10_000,
            24,
            n_informative=14,
            n_classes=6,
            class_sep=1.5,
            flip_y=0.5 if kind == "noisy" else 0.01,
            random_state=0,
        )
        return torch.tensor(inputs).float(), torch.tensor(labels)
    data = p2pfl.load_data("mnist10k")
    train, test = data.train.batch(torch.arange(8000)), data.test.batch(torch.arange(2000))
    images = torch.cat([train[0], test[0]]).reshape(-1, 1, 28, 28)
    return nn.functional.avg_pool2d(images, 2), torch.cat([train[1], test[1]])


class Classifier(nn.Module):
    """A model that is called with row numbers."""

    def __init__(self, kind):
        super().__init__()
        self.inputs, self.labels = load_rows(kind)
        if kind == "cnn":
            layers = [nn.Conv2d(1, 8, 3, 2), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(288, 10)]
        else:
            layers = [nn.Flatten(), nn.Linear(self.inputs[0].numel(), 48), nn.ReLU(), nn.Linear(48, 10)]
        self.layers = nn.Sequential(*layers)

    def forward(self, rows):
        return {"loss": nn.functional.cross_entropy(self.layers(self.inputs[rows]), self.labels[rows])}

    def accuracy(self, rows=slice(8000, None)):
        is_right = self.layers.eval()(self.inputs[rows]).argmax(1) == self.labels[rows]
        self.train()
        return 100 * is_right.float().mean().item()


class Site:
    def __init__(self, scenario, seed, number):
        self.scenario = scenario
        self.number = number
        torch.manual_seed(seed)
        self.model = Classifier(scenario.model)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 2e-3, fused=True)
        count = len(scenario.sizes)
        is_free = torch.ones(8000)
        parts = []
        for index, size in enumerate((*scenario.sizes, *[100] * count)):
            odds = torch.where(self.model.labels[:8000] % count == index % count, scenario.skew, 1.0)
            parts.append(torch.multinomial(is_free * odds, size))
            is_free[parts[-1]] = 0
        self.loader = DataLoader(parts[number].tolist(), scenario.batch_sizes[number], shuffle=True)
        self.validation = parts[count + number]
        self.kept = self.model

    def train(self, loader, shared_weights=nullcontext):
        """Run the site's script, and yield in the middle and at the end of each epoch."""
        scenario = self.scenario
        planned = self.loader if scenario.schedule == "early cosine" else loader
        cosine = lr_scheduler.CosineAnnealingLR(self.optimizer, EPOCHS * len(planned))
        plateau = lr_scheduler.ReduceLROnPlateau(self.optimizer, "max", patience=1)
        ema = swa_utils.AveragedModel(self.model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.98))
        scaler = torch.amp.GradScaler("cpu", growth_interval=100 + 50 * self.number, enabled=scenario.scales_and_clips)
        best = 0
        for _ in range(EPOCHS):
            for position, rows in enumerate(loader, 1):
                scaler.scale(self.model(rows)["loss"]).backward()
                if position % scenario.accumulation[self.number] == 0:
                    if scenario.scales_and_clips:
                        scaler.unscale_(self.optimizer)
                        nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
                    scaler.step(self.optimizer)
                    scaler.update()
                    self.optimizer.zero_grad()
                if "cosine" in scenario.schedule:
                    cosine.step()
                if "ema" in scenario.keeps:
                    with shared_weights() if scenario.keeps == "shared ema" else nullcontext():
                        ema.update_parameters(self.model)
                    self.kept = ema.module
                if position == len(loader) // 2:
                    yield
            yield
            score = self.model.accuracy(self.validation)
            if scenario.schedule == "plateau":
                plateau.step(score)
            if scenario.keeps == "best" and score > best:
                best = score
                self.kept = deepcopy(self.model)


def score_alone(scenario, seed):
    site = Site(scenario, seed, 0)
    list(site.train(site.loader))
    return site.kept.accuracy()


def score_fedavg(scenario, seed):
    """Return the score of a server's last model, with two rounds in each epoch and sites that count by their rows."""
    sites = [Site(scenario, seed, number) for number in range(len(scenario.sizes))]
    for _ in zip(*(site.train(site.loader) for site in sites), strict=True):
        for tensors in zip(*(site.model.state_dict().values() for site in sites), strict=True):
            average = sum(map(torch.mul, tensors, scenario.sizes, strict=False)) / sum(scenario.sizes)
            for tensor in tensors:
                tensor.copy_(average)
    return sites[0].model.accuracy()


def train_in_loop(site, options, fails=False):
    with p2pfl.gossip(site.model, site.optimizer, **options) as peer:
        loader = site.loader if site.number in site.scenario.unprepared else peer.prepare(site.loader)
        for half_epochs, _ in enumerate(site.train(loader, peer.shared_weights), 1):
            if fails and half_epochs == 12:
                raise InterruptedError
            if site.scenario.restarts:
                time.sleep(0.5)  # so that the run is still going when the site returns


def train_with_lightning(site, options):
    import lightning

    from p2pfl.lightning import GossipCallback

    class Module(lightning.LightningModule):
        def training_step(self, rows):
            return self.model(rows)

        def configure_optimizers(self):
            return site.optimizer

    module = Module()
    module.model = site.model
    lightning.Trainer(max_epochs=EPOCHS, barebones=True, callbacks=[GossipCallback(**options)]).fit(module, site.loader)


def train_with_transformers(site, options):
    from transformers import Trainer, TrainingArguments

    from p2pfl.huggingface import GossipCallback

    settings = {"per_device_train_batch_size": 32, "num_train_epochs": EPOCHS, "save_strategy": "no", "report_to": []}
    arguments = TrainingArguments(os.environ["P2PFL_HOME"], **settings)
    samples = [{"rows": row} for row in site.loader.dataset]
    callbacks = [GossipCallback(**options)]
    Trainer(
        site.model, arguments, train_dataset=samples, optimizers=(site.optimizer, None), callbacks=callbacks
    ).train()


def run_site(scenario, seed, number):
    os.dup2(2, 1)  # only the table goes to stdout
    options = {"name": f"site-{number}", "min_peers": len(scenario.sizes), **scenario.options}
    if scenario.restarts and number == 1:
        try:
            train_in_loop(Site(scenario, seed, number), options, fails=True)
        except InterruptedError:
            print("site-1 starts again")
    site = Site(scenario, seed, number)
    train = {"": train_in_loop, "lightning": train_with_lightning, "transformers": train_with_transformers}
    train[scenario.trainer](site, options)
    return site.kept.accuracy()


def score_p2pfl(scenario, seed):
    with TemporaryDirectory() as os.environ["P2PFL_HOME"]:
        p2pfl.create_network("home")
        jobs = [(scenario, seed, number) for number in range(len(scenario.sizes))]
        with multiprocessing.get_context("fork").Pool(len(jobs)) as pool:
            return pool.starmap(run_site, jobs, chunksize=1)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS, help=", ".join(SCENARIOS))
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    print("| Scenario | Largest site alone | FedAvg | p2pfl |\n|---|---|---|---|", flush=True)
    for name in arguments.scenarios:
        # The forked sites then share the imports.
        import_module(
            {"lightning": "p2pfl.lightning", "transformers": "transformers.trainer"}.get(name, "p2pfl.loop.peer")
        )
        runs = [(SCENARIOS[name], seed) for seed in range(arguments.seeds)]
        alone = mean(score_alone(*run) for run in runs)
        fedavg = mean(score_fedavg(*run) for run in runs)
        together = [score_p2pfl(*run) for run in runs]
        largest = mean(scores[0] for scores in together)
        worst = mean(map(min, together))
        remark = f" ({worst:.1f})" if worst < largest else ""
        print(f"| {name} | {alone:.1f} | {fedavg:.1f} | {largest:.1f}{remark} |", flush=True)


if __name__ == "__main__":
    main()
