"""Tests that a request in the wrong one of several networks names that network, and how to choose another."""

import asyncio

import pytest

import p2pfl
from p2pfl.cli.options.keys import resolve_key_ring
from p2pfl.errors import UsageError
from p2pfl.events import Refusal
from p2pfl.grid.client import Network
from p2pfl.grid.node.not_found import explain_not_found
from p2pfl.live.monitors.lockout_monitor import LockoutDetector
from p2pfl.storage.keys.network_keys import key_path, other_networks_hint
from tests.support.grid_lan import GridLan
from tests.support.messages import mentions, naming

OTHER = ("--network lab", "network='lab'")


@pytest.fixture(autouse=True)
def two_networks() -> None:
    p2pfl.create_network("clinics")
    p2pfl.create_network("lab")


@pytest.mark.slow
def test_every_request_of_a_lone_scientist_names_both_networks() -> None:
    with Network(GridLan().node("dana", observer=True)) as network:
        assert mentions(network.search("x"), "no data owner", "'clinics'", *OTHER)
        assert mentions(network.models(), "no data owner", "'clinics'", *OTHER)
        for request in (
            lambda: network.search("x").count(),
            lambda: network.search("x").fit("linear", "y ~ x"),
            lambda: network.propose("mlp", data="x"),
            lambda: network.mocks("x"),
            lambda: network.model("x"),
        ):
            with pytest.raises(UsageError, match=naming("no data owner", "'clinics'", *OTHER)):
                request()


def test_problem_is_kept_if_an_owner_is_online() -> None:
    async def explain() -> str:
        lan = GridLan()
        async with lan.node("north") as north, lan.node("dana", observer=True) as dana:
            assert await dana.wait_until(lambda: dana.is_online(north.id), 10)
            return explain_not_found(dana, "the tag #x does not exist")

    assert mentions(asyncio.run(explain()), "#x", "'clinics'", *OTHER)


def test_missing_key_names_the_networks_that_exist() -> None:
    with pytest.raises(UsageError, match=naming("'home'", "--network clinics", *OTHER)):
        p2pfl.connect()
    with pytest.raises(UsageError, match=naming("'labs'", *OTHER)):
        resolve_key_ring("labs", None)


def test_other_key_at_a_known_address_may_be_another_network() -> None:
    detector = LockoutDetector("clinics", ["127.0.0.1:7470"])
    detector.observe(Refusal(peer="dana", what="dial", reason="other key", remote="127.0.0.1:7470"))
    assert mentions(detector.message, "'clinics'", *OTHER)


def test_hint_is_empty_without_another_readable_key() -> None:
    key_path("lab").with_name("ring.json").write_text("damaged", encoding="utf-8")
    assert other_networks_hint("clinics") == ""
    for name in ("key", "ring.json"):
        key_path("lab").with_name(name).unlink()
    assert other_networks_hint("clinics") == ""
