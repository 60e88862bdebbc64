"""Choose each peer's neighbors by the similarity of their models, for clients that form hidden groups.

python examples/experiments/similar_neighbors.py [ROUNDS]

Each of 20 clients sees the digits in one of four rotations. Onoszko et al. ("Decentralized federated learning of deep
neural networks on non-iid data", 2021) claim that peers find the clients of their own rotation, and then beat random
gossip on their own test data. They compare losses on local data. This example compares the models' weights.
"""

import sys
from typing import Any

import numpy as np
import torch

import p2pfl

GROUPS, CLIENTS = 4, 20


def most_similar(vectors: torch.Tensor, k: int = 4) -> torch.Tensor:
    """Return a mixing matrix in which each peer averages its model with the k models that are most like it."""
    directions = torch.nn.functional.normalize(vectors - vectors.mean(dim=0), dim=1)
    nearest = (directions @ directions.T).topk(k + 1).indices  # includes the peer itself
    return torch.zeros(len(vectors), len(vectors), dtype=torch.float64).scatter(1, nearest, 1 / (k + 1))


def rotated_part(examples: Any, index: int) -> tuple[torch.Tensor, torch.Tensor]:
    images, labels = examples.batch(torch.arange(index, len(examples), CLIENTS))
    return images.rot90(index % GROUPS, (2, 3)), labels


data = p2pfl.load_data("mnist10k")
clients = [
    p2pfl.Client(f"{90 * (index % GROUPS)}°-{index}", rotated_part(data.train, index), rotated_part(data.test, index))
    for index in range(CLIENTS)
]
rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 30
methods = {
    "most similar": {"topology": most_similar},
    "random gossip": {"topology": "epidemic-oracle:s=4"},
    "each peer alone": {"algorithm": "alone"},
}
for name, method in methods.items():
    runs = [
        p2pfl.simulate(
            clients=clients, model="mlp:hidden=32", rounds=rounds, evaluate_every=rounds, seed=seed, **method
        )
        for seed in range(3)
    ]
    own = np.mean([run.summary["own_test"]["accuracy"]["mean"] for run in runs])
    overall = np.mean([run.summary["accuracy"]["mean"] for run in runs])
    text = f"{name}: accuracy {own:.1%} on own test data, {overall:.1%} on all rotations (means of 3 seeds)"
    if len(edges := runs[0].edges):
        sender, receiver = (edges[end].str.partition("°")[0] for end in ("from", "to"))
        text += f", {(sender == receiver).mean():.0%} of the models come from the own group"
    print(text)
