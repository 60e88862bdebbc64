"""Run one peer on a LAN from Python.

Start the script on two machines, or twice on one machine, with the data partitions 1/2 and 2/2:

    python examples/lan/peer.py 1/2 [INTERFACE [ROUNDS]]
    python examples/lan/peer.py 2/2 [INTERFACE [ROUNDS]]

The first command creates the network key, and `p2pfl network token example` prints its token. On the second machine,
first run `p2pfl network join -` and enter the token. To run both peers on one machine, pass 127.0.0.1 as INTERFACE.

Across sites, pass `announce=("HOST:PORT",)` to the one `Peer` with an open port, and `peers=("HOST:PORT",)` to others.
"""

import sys

import p2pfl

part = tuple(int(number) for number in (sys.argv[1] if len(sys.argv) > 1 else "1/2").split("/"))
interface = sys.argv[2] if len(sys.argv) > 2 else None
rounds = int(sys.argv[3]) if len(sys.argv) > 3 else 10

data = p2pfl.load_data("mnist10k", part=part, alpha=0.5)


p2pfl.create_network("example", exist_ok=True)  # reuses the network if it was already created or joined


def print_event(event: object) -> None:
    """Print membership and round events. The peer calls this sink with every event of the run."""
    if type(event).__name__ in ("PeerJoined", "RoundFinished", "PeerGone"):
        print(event)


peer = p2pfl.Peer(
    f"peer-{part[0]}",
    p2pfl.build_model("mlp", data.input_shape, data.outputs),
    data.train,
    data.test,
    network="example",
    seat=str(part[0] - 1),
    interface=interface,
    sinks=(print_event,),
    topology="ring",
    min_peers=part[1],
)
result = peer.run_sync(rounds=rounds)
print(f"accuracy {result.accuracy:.3f} after training with {', '.join(result.members)}")
