"""Train five hospitals with and without secure aggregation, and compare the resulting models.

python examples/privacy/secure_averaging.py [ROUNDS]

Both runs produce nearly the same model. With secure aggregation, models are masked, so no peer sees another's model.
"""

import sys

import p2pfl

HOSPITALS = ("north", "south", "east", "west", "center")
rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 5


def train(secure: bool) -> dict[str, p2pfl.Result]:
    """Train on a complete graph, and return each hospital's result by name."""
    network = p2pfl.LocalNetwork(seed=1, secure=secure)
    for index, name in enumerate(HOSPITALS):
        data = p2pfl.load_data("mnist10k", part=(index + 1, len(HOSPITALS)), alpha=0.3, seed=1)
        network.add(name, p2pfl.build_model("mlp", data.input_shape, data.outputs, seed=1), data.train, data.test)
    return network.run(rounds=rounds)


masked, plain = train(secure=True), train(secure=False)
for name in HOSPITALS:
    difference = float((masked[name].vector - plain[name].vector).abs().max())
    accuracies = f"{masked[name].accuracy:.3f} masked, {plain[name].accuracy:.3f} plain"
    print(f"{name}: accuracy {accuracies}, largest weight difference {difference:.0e}")
    assert abs(masked[name].accuracy - plain[name].accuracy) <= 0.005
