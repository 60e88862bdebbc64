"""Reproduce Shi et al., "Improving the model consistency of decentralized federated learning", 2023.

The figure shows the test accuracy against rounds for DFedSAM, three other decentralized methods, and two with a server.

python examples/papers/dfedsam.py runs/dfedsam
p2pfl analyze runs/dfedsam
"""

import sys

import torch

import p2pfl


class SAM(torch.optim.SGD):
    """SGD with the gradient from the worst point within the distance `rho` (Foret et al., 2021)."""

    def __init__(self, parameters, lr, rho=0.05):
        super().__init__(parameters, lr=lr)
        self.rho = rho

    def step(self, closure):
        parameters = [parameter for group in self.param_groups for parameter in group["params"]]
        with torch.enable_grad():
            loss = closure()
        with torch.no_grad():
            norm = torch.cat([parameter.grad.flatten() for parameter in parameters]).norm()
            ascents = [self.rho * parameter.grad / (norm + 1e-12) for parameter in parameters]
            for parameter, ascent in zip(parameters, ascents, strict=True):
                parameter.add_(ascent)
        with torch.enable_grad():
            closure()
        with torch.no_grad():
            for parameter, ascent in zip(parameters, ascents, strict=True):
                parameter.sub_(ascent)
        super().step()
        return loss


PROBLEM = {"data": "digits", "model": "mlp:hidden=32", "peers": 20, "alpha": 0.3}
TRAINING = {"rounds": 40, "steps": 5, "lr": 0.1, "reset_optimizer": True, "evaluate_every": 4}
DECENTRALIZED = {"algorithm": "gossip", "topology": "exponential-symmetric"}
SERVER = {"algorithm": "fedavg", "participation": 0.2, "weighting": "examples"}
METHODS = [
    DECENTRALIZED | {"steps": 1},  # D-PSGD
    DECENTRALIZED,  # DFedAvg
    DECENTRALIZED | {"optimizer": "sgd:momentum=.9"},  # DFedAvgM
    DECENTRALIZED | {"optimizer": SAM},  # DFedSAM
    SERVER,  # FedAvg
    SERVER | {"optimizer": SAM},  # FedSAM
]
SETTINGS = PROBLEM | TRAINING
GRIDS = [method | {"seed": [0, 1, 2]} for method in METHODS]

if __name__ == "__main__":
    p2pfl.sweep(SETTINGS, GRIDS, out=sys.argv[1])
