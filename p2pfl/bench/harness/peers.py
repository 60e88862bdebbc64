"""Builds and times the live peers that the benchmarks use.

Heavy modules are imported inside the functions, because only the child processes need them.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from p2pfl.events import RoundFinished, RunEvent

if TYPE_CHECKING:
    from p2pfl.learning.learner import Loss
    from p2pfl.learning.training.learner_builder import LearnerBuilder
    from p2pfl.live.peer import Peer
    from p2pfl.network.http.tls import TlsCredentials
    from p2pfl.network.transport import Body, TransportHandlers

WARM_UP_ROUNDS = 2  # initial rounds that are not measured, because they allocate memory and open connections
_FIRST_PORT = 17470  # outside the range of ports that peers choose by default


class RoundLog:
    """An event sink that records each finished round with the wall-clock and CPU time at its end."""

    def __init__(self) -> None:
        self.rounds: list[RoundFinished] = []
        self.wall_s: list[float] = []
        self.cpu_s: list[float] = []

    def __call__(self, event: RunEvent) -> None:
        """Record `RoundFinished` events and ignore all other events."""
        if isinstance(event, RoundFinished):
            self.mark_round_end()
            self.rounds.append(event)

    def mark_round_end(self) -> None:
        """Record the current wall-clock and CPU time as the end of a round."""
        self.wall_s.append(time.perf_counter())
        self.cpu_s.append(time.process_time())


def steady_durations(end_times: Sequence[float]) -> list[float]:
    """Return the durations of the rounds after the warm-up, computed from their end times."""
    return [after - before for before, after in pairwise(end_times[WARM_UP_ROUNDS:])]


def make_learner_builder(index: int, peers: int) -> "LearnerBuilder":
    """Limit this process to one thread, and return a learner builder for one partition of the default dataset."""
    from p2pfl.learning.training.learner_builder import LearnerBuilder
    from p2pfl.live.driver.driver import use_single_thread

    use_single_thread()
    return LearnerBuilder(part=(index + 1, peers), seat=str(index))


def slow_loss(step_s: float) -> "Loss":
    """Return a cross-entropy loss function that sleeps in each training step to simulate work without CPU load."""
    import torch

    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        if output.requires_grad:  # do not sleep during evaluation
            time.sleep(step_s)  # simulates computation without competing with the other peers for a core
        return torch.nn.functional.cross_entropy(output, target)

    return loss


def make_credentials(index: int, secret: bytes) -> "TlsCredentials":
    """Return the TLS credentials of the benchmark peer with this index, matching those used by `build_peer`."""
    from p2pfl.network.http.tls import TlsCredentials
    from p2pfl.trust.identity import Identity
    from p2pfl.trust.network_key import KeyRing, NetworkKey

    return TlsCredentials(Identity(bytes([index + 1]) * 32), KeyRing(NetworkKey("bench", secret)))


def body_service(body: Callable[[str, str], "Body | None"] = lambda token, peer: None) -> "TransportHandlers":
    """Return a transport service that serves the payloads returned by `body` and closes control connections."""
    from p2pfl.network.transport import Link, TransportHandlers

    async def accept(link: Link) -> None:
        await link.close("control connections are not supported")

    return TransportHandlers(accept, body, lambda *_: None, lambda: b"{}")


def ring_settings(model: str, peers: int, rounds: int) -> dict[str, Any]:
    """Return the settings of a ring topology run that waits for all peers at the start and in every round."""
    return {"model": model, "topology": "ring", "min_peers": peers, "rounds": rounds, "max_wait_s": 60.0}


def count_samples(builder: "LearnerBuilder") -> int:
    """Return the number of training samples of a peer, or 0 if its data has not been loaded."""
    return len(builder.loaded.train) if builder.loaded is not None else 0


def run_timed_peer(
    index: int, peers: int, turn: int, builder: "LearnerBuilder", settings: dict[str, Any], secret: bytes = b""
) -> dict[str, list[float]]:
    """Run one benchmark peer and return its wall-clock, CPU, waiting and averaging times per round.

    The times are in seconds and exclude the warm-up. The "bytes" entry lists the bytes sent in every round, including
    warm-up rounds and control messages. See `build_peer` for the arguments.
    """
    log = RoundLog()
    peer = build_peer(index, peers, turn, builder, secret=secret, sinks=(log,))
    peer.request_settings(**settings)
    asyncio.run(peer.run())
    steady = [event for event in log.rounds if event.round >= WARM_UP_ROUNDS]
    return {
        "round_s": steady_durations(log.wall_s),
        "cpu_s": steady_durations(log.cpu_s),
        "wait_s": [event.wait_s for event in steady],
        "mix_s": [event.mix_s for event in steady],
        "bytes": [event.bytes_sent + event.control_bytes_sent for event in log.rounds],
    }


def build_peer(
    index: int, count: int, turn: int, *learner_args: Any, secret: bytes = b"", **peer_kwargs: Any
) -> "Peer":
    """Build one of `count` benchmark peers that connect to each other through fixed loopback ports.

    Args:
        turn: Index of the repetition. Each repetition uses different ports.
        learner_args: A learner builder, or a module followed by its data.
        secret: Secret of the network key. If empty, the peer runs unencrypted, as with --insecure.
        peer_kwargs: Additional arguments of `Peer`, which may override the interface, port and peer addresses.
    """
    from p2pfl.live.peer import Peer, no_discovery
    from p2pfl.trust.identity import Identity
    from p2pfl.trust.network_key import NetworkKey

    ports = [_FIRST_PORT + 16 * turn + offset for offset in range(count)]
    addresses = tuple(f"127.0.0.1:{port}" for port in ports if port != ports[index])
    peer = Peer(
        f"peer-{index}",
        *learner_args,
        network="bench",
        key=NetworkKey("bench", secret) if secret else None,
        insecure=not secret,
        identity=Identity(bytes([index + 1]) * 32),  # not saved to disk
        seat=str(index),
        discovery=no_discovery,
        **{"interface": "127.0.0.1", "port": ports[index], "peers": addresses, **peer_kwargs},
    )
    peer.use_plain_defaults()
    return peer
