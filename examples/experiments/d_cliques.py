"""Build D-Cliques from the clients' label counts, and compare it with a complete and a random graph.

python examples/experiments/d_cliques.py [ROUNDS]

Bellet, Kermarrec and Lavoie ("D-Cliques: compensating for data heterogeneity with topology in decentralized federated
learning", 2022) claim that 100 peers with skewed labels learn nearly as fast on this graph as on the complete graph,
with a tenth of the edges. This example builds their graph, but does not use their clique averaging of gradients.
"""

import sys
from itertools import combinations

import networkx as nx
import numpy as np

import p2pfl


def d_cliques(label_counts: np.ndarray, seed: int, size: int = 10, swaps: int = 20_000) -> nx.Graph:
    """Group the peers into cliques that each have the label mix of the whole data, and link every pair of cliques."""
    rng = np.random.default_rng(seed)
    proportions = label_counts / label_counts.sum(axis=1, keepdims=True)
    cliques = rng.permutation(len(proportions)).reshape(-1, size)
    overall = proportions.mean(axis=0)

    def skew(pair: np.ndarray) -> float:
        return float(np.abs(proportions[cliques[pair]].mean(axis=1) - overall).sum())

    for _ in range(swaps):  # the paper's Greedy Swap: exchange two peers if that lowers the skew of their cliques
        pair, places = rng.choice(len(cliques), 2, replace=False), rng.integers(size, size=2)
        before = skew(pair)
        cliques[pair, places] = cliques[pair[::-1], places[::-1]]
        if skew(pair) >= before:
            cliques[pair, places] = cliques[pair[::-1], places[::-1]]
    graph = nx.Graph()
    for clique in cliques.tolist():
        graph.add_edges_from(combinations(clique, 2))
    for pair in combinations(cliques.tolist(), 2):
        graph.add_edge(*(min(clique, key=graph.degree) for clique in pair))
    return graph


rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 50
settings = {"data": "mnist10k", "model": "logistic", "peers": 100, "split": "shards:each=2", "lr": 0.2}
topologies = {"complete": "complete", "D-Cliques": d_cliques, "random-regular": "random-regular:k=10"}
for name, topology in topologies.items():
    runs = [
        p2pfl.simulate(**settings, topology=topology, rounds=rounds, evaluate_every=rounds, seed=seed)
        for seed in range(3)
    ]
    mean, worst = (np.mean([run.summary["accuracy"][key] for run in runs]) for key in ("mean", "worst"))
    degree = runs[0].metrics["neighbors"].mean()
    print(f"{name}: {degree:.1f} neighbors, accuracy {mean:.1%}, worst peer {worst:.1%} (means of 3 seeds)")
