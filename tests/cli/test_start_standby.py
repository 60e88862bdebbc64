"""Tests the options of `p2pfl start --standby`."""

import pytest

from p2pfl.storage.keys.known_peers import KnownPeer, store_known_peers
from p2pfl.storage.keys.network_keys import create_network
from tests.support.commands import run_command

_LAPTOP = "a" * 52


@pytest.fixture
def start(monkeypatch, capsys, tmp_path):
    create_network("lab")
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: run_command(monkeypatch, capsys, "start", *arguments)


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (("--standby", "--rounds", "3"), "--rounds"),
        (("--standby", "--insecure"), "--insecure"),
        (("--standby", "--target", "y"), "--data"),
        (("--standby", "--classes", "a,b"), "--data"),
        (("--standby", "--submitter", "nobody"), "nobody"),
        (("--max-peers", "2"), "--standby"),
    ],
)
def test_option_without_an_effect_is_refused(start, arguments, word):
    status, _, error = start(*arguments)
    assert status == 2
    assert word in error


@pytest.mark.exhaustive
def test_own_data_needs_named_submitters(start, tmp_path):
    (tmp_path / "rows.csv").write_text("x,y\n" + "".join(f"{row * 0.37},{'ab'[row % 2]}\n" for row in range(200)))
    status, _, error = start("--standby", "--data", "rows.csv", "--target", "y")
    assert status == 2
    assert "--submitter" in error


def test_service_gets_the_limits_and_the_ids_of_the_submitters(start, monkeypatch, tmp_path):
    installed = []

    def install_service(network, peer, arguments):
        installed.extend(arguments)
        return peer, {}

    monkeypatch.setattr("p2pfl.service.install.install_service", install_service)
    store_known_peers("lab", [KnownPeer(_LAPTOP, "laptop", ())])
    status, _, _ = start("--standby", "--service", "--name", "a", "--max-peers", "4", "--submitter", "laptop")
    assert status == 0
    assert installed == [
        *("start", "--network", "lab", "--name", "a", "--out", str(tmp_path / "runs/lab-a-standby")),
        *("--submitter", _LAPTOP, "--standby", "--max-peers", "4"),
    ]
