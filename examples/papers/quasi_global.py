"""Reproduce Lin et al., "Quasi-global momentum", 2021: the accuracy on a ring as the data becomes less IID.

python examples/papers/quasi_global.py runs/quasi-global
p2pfl analyze runs/quasi-global --best lr
"""

import sys

import p2pfl

SHARED = {"data": "digits", "model": "mlp:hidden=32", "peers": 16, "topology": "ring", "rounds": 200, "steps": 1}
GRID = {"alpha": [10, 1, 0.1], "lr": [0.1, 0.3, 1.0]}
METHODS = [
    {"algorithm": "gossip", "optimizer": "sgd"},  # DSGD
    {"algorithm": "gossip", "optimizer": "sgd:momentum=.9,nesterov=true"},  # DSGDm-N
    {"algorithm": "quasi-global-momentum", "optimizer": "sgd"},  # QG-DSGDm
    {"algorithm": "fedavg", "optimizer": "sgd:momentum=.9,nesterov=true"},  # centralized SGDm-N
]
SETTINGS = SHARED | {"evaluate_every": 20}
GRIDS = [method | GRID for method in METHODS]

if __name__ == "__main__":
    p2pfl.sweep(SETTINGS, GRIDS, out=sys.argv[1])
