"""Tests the ranks of a site on two machines whose host names resolve to 127.0.1.1, as on Debian."""

import signal
import subprocess
import sys

import pytest

from p2pfl.loop.peer.rank_address import RankLocation, choose_address
from tests.support.loops import TIMEOUT_S
from tests.support.messages import mentions
from tests.support.namespaces import lan, namespace_blocker

_DEBIAN = 'hostname "$1" && mount --bind "$2" /etc/hosts && shift 2 && exec "$@"'  # in private namespaces


def on_machines(test):
    skip = pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker()))
    return pytest.mark.exhaustive(pytest.mark.namespaces(skip(test)))


def start_ranks(hosts, folder, init_method, interfaces=("", "")):
    processes = []
    for rank, host in enumerate(hosts):
        names = folder / f"hosts-{rank}"
        entries = ["127.0.0.1 localhost", f"127.0.1.1 machine{rank}"]
        entries += [f"{other.address} machine{other.number}" for other in hosts if other is not host]
        names.write_text("\n".join([*entries, ""]), encoding="utf-8")
        machine = ["unshare", "--uts", "--mount", "sh", "-c", _DEBIAN, "sh", f"machine{rank}", str(names)]
        script = [sys.executable, "-m", "tests.support.rank_machine", str(rank), init_method, interfaces[rank]]
        processes.append(host.start([*machine, *script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
    return processes


def output_of(process):
    return process.communicate(timeout=3 * TIMEOUT_S)[0]


def test_ranks_on_one_machine_or_with_a_chosen_interface_keep_the_address_of_gloo(monkeypatch):
    first, second = RankLocation("a", "10.77.0.1"), RankLocation("b", "10.77.0.2")
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    assert (choose_address(first, [first, first]), choose_address(first, [first, second])) == ("", "10.77.0.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth1")
    assert choose_address(first, [first, second]) == ""


@on_machines
@pytest.mark.parametrize("store", ["tcp://machine0:29500", "file://{}/store"], ids=["name", "file"])
def test_ranks_connect_although_their_names_resolve_to_loopback(store, tmp_path):
    with lan(2) as hosts:
        for process in start_ranks(hosts, tmp_path, store.format(tmp_path)):
            assert "received weights" in output_of(process)


@on_machines
def test_ranks_that_cannot_connect_name_the_remedy(tmp_path):
    with lan(2) as hosts:
        waiting, failing = map(output_of, start_ranks(hosts, tmp_path, "tcp://machine0:29500", ("eth0", "missing")))
    assert mentions(failing, "NetworkError", "GLOO_SOCKET_IFNAME")
    # Rank 0 may learn of that failure before it tries to connect.
    assert any(mentions(waiting, "NetworkError", hint) for hint in ("GLOO_SOCKET_IFNAME", "rank 1"))


@on_machines
def test_ctrl_c_ends_the_wait_for_a_connection(tmp_path):
    with lan(2) as hosts:
        processes = start_ranks(hosts, tmp_path, "tcp://machine0:29500", ("", "never connects"))
        for process in processes:
            assert any("connecting" in line for line in process.stdout)
        with pytest.raises(subprocess.TimeoutExpired):
            processes[0].wait(2)
        processes[0].send_signal(signal.SIGINT)
        assert "KeyboardInterrupt" in processes[0].communicate(timeout=10)[0]
        assert "NetworkError" in output_of(processes[1])
