"""Reproduce Koloskova et al., "Decentralized stochastic optimization with compressed communication", 2019.

The figure shows the suboptimality of logistic regression against rounds and traffic, with the data sorted by class.

python examples/papers/choco.py runs/choco
p2pfl analyze runs/choco
"""

import sys

import p2pfl


def dcd():
    """Return DCD-SGD (Tang et al., 2018), in which a peer's model is the compressed copy that its neighbors hold."""
    return p2pfl.Algorithm(
        "dcd",
        begin=lambda model: {"average": model.clone()},
        send=lambda local, memory: (memory["average"] + local.after - local.before,),
        update=lambda local, own, mixed, memory: (own[0], {"average": mixed[0]}),
        own_as_sent=True,
    )


PROBLEM = {"data": "digits", "model": "logistic", "optimizer": "sgd:weight_decay=.01", "split": "shards:each=1"}
TRAINING = {"peers": 9, "topology": "ring", "rounds": 1000, "steps": 1, "lr": 0.5, "lr_schedule": "inverse:after=30"}
GRIDS = [
    {"algorithm": "gossip"},
    {"algorithm": "choco:gamma=.3", "compressor": "top-k:fraction=.1"},
    {"algorithm": "choco:gamma=.1", "compressor": "random-k:fraction=.1"},
    {"algorithm": "choco:gamma=1", "compressor": "quantize:bits=4"},
    {"algorithm": dcd, "compressor": ["quantize:bits=4", "random-k:fraction=.1"]},
]
SETTINGS = PROBLEM | TRAINING | {"evaluate_every": 50}

if __name__ == "__main__":
    p2pfl.sweep(SETTINGS, GRIDS, out=sys.argv[1])
