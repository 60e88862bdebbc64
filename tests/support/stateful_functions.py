"""A user's file in which every function is random or keeps state. See `stateful_sweep`."""

import random

import networkx as nx
import numpy as np
import torch
from torch import nn

import p2pfl

TRUE_WEIGHTS_SEED = 7
generator = np.random.default_rng(1)
partitions_drawn = 0


def data():
    weights = torch.randn(5, 3, generator=torch.Generator().manual_seed(TRUE_WEIGHTS_SEED))
    inputs = torch.randn(160, 5) + torch.from_numpy(np.random.normal(0, 0.1, (160, 5))).float()
    targets = (inputs @ weights).argmax(1)
    return (inputs[:120], targets[:120]), (inputs[120:], targets[120:])


def partition(labels, peers):
    global partitions_drawn
    partitions_drawn += 1
    order = np.roll(np.random.permutation(len(labels)), partitions_drawn + generator.integers(100))
    return np.array_split(order, peers)


def model(input_shape, outputs, widths=[4]):  # noqa: B006 (the default is state)
    widths[0] += 1
    network = nn.Sequential(nn.Linear(input_shape[0], widths[0]), nn.Tanh(), nn.Linear(widths[0], outputs))
    nn.init.constant_(network[0].bias, np.random.rand() - random.random())
    return network


def loss(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets) * (1 + 0.1 * np.random.rand())


def closest(vectors, memory):
    """Add an edge to the peer that has been the closest so far, and a random edge, to a ring."""
    memory["distances"] = memory.get("distances", 0) + torch.cdist(vectors, vectors).numpy()
    graph = nx.cycle_graph(len(vectors))
    graph.add_edge(0, int(memory["distances"][0, 2:-1].argmin()) + 2)
    graph.add_edge(*random.sample(range(len(vectors)), 2))
    return graph


def create_wandering():
    position = [0]

    def wandering(peers, round):
        """Add an edge to a ring, at a position that is kept in a closure."""
        position[0] += np.random.randint(1, 3)
        graph = nx.cycle_graph(peers)
        graph.add_edge(position[0] % peers, (position[0] + 2) % peers)
        return graph

    return wandering


wandering = create_wandering()


def noisy_gossip():
    scale = 0.01 * (1 + random.random())

    def send(local, memory, round, peer):
        return (local.after + scale * torch.randn_like(local.after) / (1 + round + peer),)

    return p2pfl.Algorithm(
        "noisy-gossip", begin=lambda model: {}, send=send, update=lambda local, own, mixed, memory: (mixed[0], memory)
    )


def path_length(model, train, peer, memory):
    """Return the distance that the model's outputs on a random training sample have moved so far."""
    outputs = model(train[0][random.randrange(len(train[0]))]).detach()
    memory["length"] = memory.get("length", peer) + float((outputs - memory.get("outputs", outputs)).norm())
    memory["outputs"] = outputs
    return memory["length"]
