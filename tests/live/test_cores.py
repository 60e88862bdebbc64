import asyncio

import pytest
import torch
from torch import nn

from p2pfl.live.driver.cores import threads_per_peer
from p2pfl.live.peer import Peer
from p2pfl.network.discovery.candidates import MemoryDiscovery, MemoryLan
from p2pfl.network.memory import MemoryNetwork
from p2pfl.protocol.messages import MemberRecord


def member(peer: str, *addresses: str, state: str = "member") -> MemberRecord:
    return MemberRecord(peer, peer, peer, addresses, state=state)


@pytest.mark.parametrize(
    ("others", "threads"),
    [
        ([], 8),
        ([member("b", "192.168.1.5:7471", "[fe80::1]:7471")], 4),  # same machine, different port
        ([member(name, "192.168.1.5:1", "[fe80::1]:1") for name in "bcdefghijk"], 1),  # more peers than cores
        ([member("b", "192.168.1.6:7470", "[fe80::1]:7470")], 8),  # one address matches by coincidence
        ([member("b", "192.168.1.5:7471", "[fe80::1]:7471", state="left")], 8),
        ([member("b")], 8),
    ],
    ids=["alone", "two", "many", "another machine", "gone", "unknown"],
)
def test_peers_on_one_machine_split_cores_equally(others: list[MemberRecord], threads: int) -> None:
    me = member("a", "192.168.1.5:7470", "[fe80::1]:7470", state="lobby")
    assert threads_per_peer("a", [me, *others], 8) == threads


@pytest.mark.slow
@pytest.mark.parametrize(("share_cores", "threads"), [(True, 2), (False, 4)])
def test_share_cores_limits_training_threads(monkeypatch: pytest.MonkeyPatch, share_cores: bool, threads: int) -> None:
    thread_counts: set[int] = set()

    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        thread_counts.add(torch.get_num_threads())
        return (output - target).square().mean()

    async def run() -> None:
        memory, lan = MemoryNetwork(), MemoryLan()
        samples = (torch.ones(4, 1), torch.ones(4, 1))
        async with asyncio.TaskGroup() as group:
            for name in "ab":
                peer = Peer(
                    name,
                    nn.Linear(1, 1),
                    samples,
                    loss=loss,
                    network="n",
                    transport=memory.create_transport(),
                    discovery=lambda found, _: MemoryDiscovery(lan, "n", found),
                    share_cores=share_cores,
                    min_peers=2,
                    rounds=2,
                )
                group.create_task(peer.run())

    monkeypatch.setenv("OMP_NUM_THREADS", "4")  # overrides the limit of a container that runs the tests
    original_threads = torch.get_num_threads()
    torch.set_num_threads(4)
    try:
        asyncio.run(run())
    finally:
        torch.set_num_threads(original_threads)
    assert threads in thread_counts
    assert thread_counts <= {threads, 4}  # the first batch is validated before other peers are known
