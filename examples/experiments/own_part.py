"""Compare three ways to personalize models on non-IID data with local-only training and a global model.

python examples/experiments/own_part.py [ROUNDS]

On a peer's own test data, a personalized model is more accurate than the global model.
"""

import sys

import numpy as np

import p2pfl


def skewed_clients(labels: np.ndarray, test_labels: np.ndarray, peers: int, seed: int) -> list[tuple[np.ndarray, ...]]:
    """Divide each class by Dirichlet proportions, which are the same for the training and the test samples."""
    rng = np.random.default_rng(seed)
    proportions = rng.dirichlet(np.full(peers, 0.1), size=labels.max() + 1)
    owners = [np.array([rng.choice(peers, p=proportions[label]) for label in part]) for part in (labels, test_labels)]
    return [tuple(np.flatnonzero(owner == peer) for owner in owners) for peer in range(peers)]


rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 40
base_settings = {"data": "digits", "peers": 10, "clients": skewed_clients, "rounds": rounds, "evaluate_every": rounds}
methods = {
    "each peer alone": {"algorithm": "alone"},
    "global model": {},
    "shared body, local head": {"share": "1.*"},  # this model's linear layers are named "1" and "3"
    "fine-tuned global model": {"tune": 100},
    "local head and fine-tuning": {"share": "1.*", "tune": 100},
}
for name, settings in methods.items():
    scores = p2pfl.simulate(**base_settings, **settings).summary["own_test"]
    accuracy = scores.get("tuned", scores["accuracy"])
    print(f"{name}: mean accuracy {accuracy['mean']:.3f}, worst {accuracy['worst']:.3f}")
