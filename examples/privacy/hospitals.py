"""Train six hospitals with differential privacy and secure aggregation, and report their privacy cost.

python examples/privacy/hospitals.py [ROUNDS]

Noise protects each row, masks hide each hospital's model, and a ledger records the privacy budget spent. Each
hospital averages with four others and sees only the sum of their models. At least four hospitals are required. With
three, each would receive the sum of two models, so knowing one of them would reveal the other.
"""

import asyncio
import os
import sys
import tempfile

import p2pfl
from p2pfl import Ledger

HOSPITALS = ("north", "south", "east", "west", "center", "harbor")
DELTA = 1e-4
rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 10


def create_peer(index: int, name: str) -> p2pfl.Peer:
    """Create a hospital's peer. One sixth of the MNIST subset serves as its patient data."""
    data = p2pfl.load_data("mnist10k", part=(index + 1, len(HOSPITALS)))
    return p2pfl.Peer(
        name,
        p2pfl.build_model("scattering", data.input_shape, data.outputs),  # small models tolerate noise better
        data.train,
        data.test,
        network="hospitals",
        interface="127.0.0.1",
        dataset=f"patients of {name}",
        topology="random-regular:k=4",
        secure=True,
        epsilon=4.0,
        delta=DELTA,
        min_peers=len(HOSPITALS),
    )


async def train() -> list[p2pfl.Result]:
    """Run all peers concurrently, each with its own sockets, as if they were on six machines."""
    return await asyncio.gather(*(create_peer(*entry).run(rounds) for entry in enumerate(HOSPITALS)))


with tempfile.TemporaryDirectory() as os.environ["P2PFL_HOME"]:  # keep this example's keys and ledger separate
    p2pfl.create_network("hospitals")
    results, ledger = asyncio.run(train()), Ledger()
    for result in results:
        spent = ledger.epsilon(f"patients of {result.name}", DELTA)
        print(f"{result.name}: accuracy {result.accuracy:.3f}, privacy budget spent: epsilon {spent:.2f} of 10")
