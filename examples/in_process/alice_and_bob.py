"""Train two peers, Alice and Bob, in a single process, each on a non-IID partition of MNIST.

python examples/in_process/alice_and_bob.py [ROUNDS]
"""

import sys

import p2pfl

rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 5

network = p2pfl.LocalNetwork(seed=1)
for index, name in enumerate(["alice", "bob"]):
    data = p2pfl.load_data("mnist10k", part=(index + 1, 2), alpha=0.3, seed=1)
    common_digits = sorted(data.train.targets.bincount(minlength=10).topk(3).indices.tolist())
    print(f"{name} has {len(data.train)} training images, mostly of the digits {common_digits}")
    network.add(name, p2pfl.build_model("mlp", data.input_shape, data.outputs, seed=1), data.train, data.test)

results = network.run(rounds=rounds)

for name, result in results.items():
    print(f"{name}: accuracy {result.accuracy:.3f} on the full test set after {result.round} rounds")
