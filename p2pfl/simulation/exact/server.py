"""Times the rounds of FedAvg's server, which sends the global model to its clients and waits for their updates.

A model takes one latency plus its transfer. All transfers share the server's link. The server stops waiting for a
client that departs, and notices a crash as late as peers do.

Source: McMahan et al., "Communication-efficient learning of deep networks from decentralized data", 2017, algorithm 1.
"""

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from p2pfl.simulation.exact.links import Links
from p2pfl.simulation.exact.timing import TimedRound, training_seconds
from p2pfl.simulation.network.fair_sharing import Transfer
from p2pfl.simulation.setup.churn import CRASH_DETECTION_S, ChurnEvent, present_at
from p2pfl.simulation.setup.engine_interface import PeerCounts, PeerFloats
from p2pfl.simulation.setup.network_model import NetworkModel
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import sample_clients


class ServerTimer:
    """A `RoundTimer` for a server that samples its clients among the peers that are present."""

    def __init__(self, problem: Problem, network: NetworkModel, model_bytes: int, update_bytes: int) -> None:
        self._problem = problem
        self._network = network
        self._model_bytes = model_bytes
        self._max_update_bytes = np.full(problem.peers, update_bytes)
        self._train_s = training_seconds(problem, network)

    def time_round(self, round: int, start_s: float, update_bytes: PeerCounts | None = None) -> TimedRound | None:
        """Return the course of a round. If no update arrives, the server samples again, or waits for a join.

        Args:
            update_bytes: The size of each peer's update. The default is the largest possible size.
        """
        if update_bytes is None:
            update_bytes = self._max_update_bytes
        self._network.restart_latencies(round)
        downloads = np.zeros(self._problem.peers, dtype=np.int64)
        dropped = 0
        now = start_s
        while True:
            later_events = [event for event in self._network.churn if event.time_s > now]
            present = present_at(self._network.churn, self._problem.peers, now)
            if not present.any():
                if not later_events:
                    return None
                now = later_events[0].time_s
                continue
            clients = sample_clients(self._problem.recipe, round, present)
            requests = _Requests(self._network, now, self._model_bytes, update_bytes, self._train_s)
            requests.run(clients, later_events)
            downloads[requests.downloaded] += 1
            dropped += len(clients) - len(requests.delivered)
            now = requests.end_s
            if requests.delivered:
                present = present_at(self._network.churn, self._problem.peers, now)
                present[requests.delivered] = True
                is_bounded = requests.links.sharing.has_reached_lower_bound
                return TimedRound(start_s, now, sorted(requests.delivered), present, dropped, downloads, is_bounded)


class _Requests:
    """The server's requests to one sample of clients, each of which downloads, trains and uploads.

    Attributes:
        downloaded: The clients that have received the global model.
        delivered: The clients whose updates have reached the server.
        end_s: The time at which the server has stopped waiting.
    """

    def __init__(
        self, network: NetworkModel, start_s: float, model_bytes: int, update_bytes: PeerCounts, train_s: PeerFloats
    ) -> None:
        self._network = network
        self._model_bytes = model_bytes
        self._update_bytes = update_bytes
        self._train_s = train_s
        self._server = network.limits.server
        self._transfers: dict[int, Transfer | None] = {}  # the latest transfer of each client that is awaited
        self.links = Links(network, start_s)
        self.downloaded: list[int] = []
        self.delivered: list[int] = []
        self.end_s = start_s

    def run(self, clients: Sequence[int], later_events: Sequence[ChurnEvent]) -> None:
        """Simulate the requests until every client has delivered its update or has departed."""
        for client in clients:
            self._transfers[client] = self._send(self._server, client, self._model_bytes, partial(self._train, client))
        for event in later_events:
            if event.peer in self._transfers and event.kind != "join":
                self.links.clock.call_at(event.time_s, self._drop, event)
        self.links.finish()

    def _send(self, sender: int, receiver: int, size: int, on_arrival: Callable[[], None]) -> Transfer | None:
        clock = self.links.clock
        latency_s = self._network.latency_s(sender, receiver)
        return self.links.transmit(sender, receiver, size, lambda: clock.call_at(clock.now + latency_s, on_arrival))

    def _train(self, client: int) -> None:
        if client in self._transfers:
            self.downloaded.append(client)
            self.links.clock.call_at(self.links.clock.now + float(self._train_s[client]), self._upload, client)

    def _upload(self, client: int) -> None:
        if client in self._transfers:
            on_arrival = partial(self._receive, client)
            self._transfers[client] = self._send(client, self._server, int(self._update_bytes[client]), on_arrival)

    def _receive(self, client: int) -> None:
        if client in self._transfers:
            del self._transfers[client]
            self.delivered.append(client)
            self.end_s = max(self.end_s, self.links.clock.now)

    def _drop(self, departure: ChurnEvent) -> None:
        if departure.peer not in self._transfers:
            return
        if (transfer := self._transfers.pop(departure.peer)) is not None:
            self.links.sharing.end(transfer)
        delay_s = CRASH_DETECTION_S if departure.kind == "crash" else 0.0
        self.end_s = max(self.end_s, departure.time_s + delay_s)
