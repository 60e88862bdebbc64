"""Fine-tunes the last layers of a pretrained language model in bfloat16 at three sites, together and alone.

    python -m tests.benchmarks.bfloat16_model

Each site has generated records of its own kind. The loss is measured on new records of all three kinds. Exits with 1
unless the saved weights are identical, and their loss is lower than that of every site alone.
"""

import hashlib
import os
import random
import sys
import tempfile
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.support.loops import Loops, start

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TRAINED_LAYERS = 2
STEPS = 4
TEMPLATES = {
    "clinic": "Ward {} note: pulse steady at {}, discharge planned.",
    "depot": "Dock {} manifest: {} pallets sealed, customs cleared.",
    "station": "Mast {} bulletin: gusts near {} knots, fog lifting.",
}


def records(tokenizer, name, numbers):
    return tokenizer([TEMPLATES[name].format(*divmod(n, 100)) for n in numbers], return_tensors="pt").input_ids


class TextSite:
    def __init__(self, name, tokens):
        self.name = name
        self.batches = iter(tokens.split(1))
        self.model = AutoModelForCausalLM.from_pretrained(MODEL).bfloat16().requires_grad_(False)
        trained = self.model.model.layers[-TRAINED_LAYERS:].requires_grad_()
        self.optimizer = torch.optim.AdamW(trained.parameters(), lr=1e-3)

    def step(self):
        tokens = next(self.batches)
        self.optimizer.zero_grad()
        self.model(tokens, labels=tokens).loss.backward()
        self.optimizer.step()


@torch.no_grad()
def report_loss(label, model, test):
    losses = {name: float(model(tokens, labels=tokens).loss) for name, tokens in test.items()}
    mean = sum(losses.values()) / len(losses)
    print(f"{label}: loss {mean:.2f};", ", ".join(f"{name} {loss:.2f}" for name, loss in losses.items()), flush=True)
    return mean


def saved_hash(model, folder):
    model.save_pretrained(folder)
    return hashlib.sha256((folder / "model.safetensors").read_bytes()).hexdigest()


def compare(folder):
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    numbers = random.Random(0).sample([n for n in range(100, 1000) if n % 100 >= 10], STEPS + 2)  # of equal length
    train = {name: records(tokenizer, name, numbers[:STEPS]) for name in TEMPLATES}
    test = {name: records(tokenizer, name, numbers[STEPS:]) for name in TEMPLATES}
    sites = [TextSite(name, tokens) for name, tokens in train.items()]
    report_loss("pretrained", sites[0].model, test)
    loops = Loops(min_peers=len(sites))
    for future in [start(loops.train, site, STEPS, every=2) for site in sites]:
        print(future.result().result.common_model["text"])
    together = report_loss("together", sites[0].model, test)
    is_identical = len({saved_hash(site.model, folder / site.name) for site in sites}) == 1
    print(f"identical files: {is_identical}")
    alone = []
    for name, tokens in train.items():
        site = TextSite(name, tokens)
        for _ in range(STEPS):
            site.step()
        alone.append(report_loss(f"{name} alone", site.model, test))
    return is_identical and together < min(alone)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as home:
        os.environ["P2PFL_HOME"] = home
        sys.exit(0 if compare(Path(home)) else 1)
