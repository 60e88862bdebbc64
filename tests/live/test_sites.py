"""Tests for peers at two sites joined by a tunnel with high latency, a small MTU, no multicast and an outage."""

import signal

import pytest

from tests.support.live import TIMEOUT_S, Live
from tests.support.namespaces import lan, namespace_blocker
from tests.support.sites import tunnel

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker())),
]


@pytest.mark.exhaustive
def test_two_sites_split_when_tunnel_is_cut_and_merge_when_restored(live: Live) -> None:
    settings = {"min_peers": 4, "rounds": 0, "steps": 1, "step_s": 0.1, "topology": "ring"}
    with lan(4) as hosts, tunnel(hosts[:2], hosts[2:]) as site_tunnel:
        first_site = [live.peer(name, hosts[i], seat=str(i), **settings) for i, name in enumerate("ab")]
        live.wait_for_event(first_site, "Listening")
        address = f"{hosts[0].address}:7470"  # one address is enough, because d learns it from c
        second_site = [
            live.peer("c", hosts[2], seat="2", peers=(address,), **settings),
            live.peer("d", hosts[3], seat="3", **settings),
        ]
        peers = [*first_site, *second_site]
        live.wait_for_event(peers, "RoundFinished", round=2)
        assert {tuple(peer.find_events("ViewTaken")[0]["members"]) for peer in peers} == {("a", "b", "c", "d")}

        site_tunnel.cut()
        live.wait_until("both sites to detect the outage", lambda: all(peer.has_event("PeerGone") for peer in peers))
        ids_by_site = [[site[0].id, site[1].id] for site in (first_site, second_site)]
        live.wait_until(
            "two members", lambda: all(len(peer.find_events("ViewTaken")[-1]["members"]) == 2 for peer in peers)
        )
        assert {gone["other"] for peer in first_site for gone in peer.find_events("PeerGone")} == set(ids_by_site[1])
        assert site_tunnel.dropped > 0

        site_tunnel.restore()
        live.wait_until(
            "four members", lambda: all(len(peer.find_events("ViewTaken")[-1]["members"]) == 4 for peer in peers)
        )
        merge_round = max(peer.rounds()[-1] for peer in peers)
        live.wait_until(
            "more rounds after the merge", lambda: all(peer.rounds()[-1] > merge_round + 2 for peer in peers)
        )
        for peer in peers:
            peer.signal(signal.SIGTERM)
        live.wait_for_event(peers, "Result", TIMEOUT_S)
        assert [peer.wait_for_exit() for peer in peers] == [0] * 4
