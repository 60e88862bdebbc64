"""Tests what is written on first use, and whole runs, in shared folders that lack features of a local disk."""

import errno
import os

import networkx
import pytest

import p2pfl
from p2pfl.recipe.topology_files import load_topology
from p2pfl.recipe.topology_writing import save_topology, topology_to_toml
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.file_lock import FileLock, read_lock_note
from p2pfl.storage.keys.identities import local_peer_ids, lock_identity
from p2pfl.storage.keys.network_keys import create_network, load_key_ring
from p2pfl.storage.keys.row_key import load_or_create_key
from p2pfl.storage.open_pages import OpenPage, list_open_pages, register_page
from p2pfl.storage.run_lock import lock_run_folder
from tests.support.platforms import needs_flock
from tests.support.shares import failing, remove_locks, use_bare_share


@pytest.fixture
def race(monkeypatch):
    """Return a function that makes two calls without locks. The second overtakes the first during its first write."""
    remove_locks(monkeypatch)

    def run(function, arguments):
        slow, fast = arguments
        overtaking = []

        def overtake(descriptor):
            monkeypatch.setattr(atomic_files, "sync", lambda descriptor: None)
            overtaking.append(function(fast))

        monkeypatch.setattr(atomic_files, "sync", overtake)
        return [function(slow), *overtaking]

    return run


def test_machines_agree_on_a_new_row_key(race, tmp_path):
    first, second = race(load_or_create_key, [tmp_path, tmp_path])
    assert first == second == load_or_create_key(tmp_path)


def test_machines_agree_on_a_new_network_key(race):
    first, second = race(lambda name: create_network(name, exist_ok=True), ["lab", "lab"])
    assert first.token == second.token == load_key_ring("lab").token


def test_graphs_of_the_same_name_get_their_own_files(race, tmp_path):
    graphs = [load_topology(spec, 4).with_labels(list("abcd"), "mine") for spec in ("ring", "complete")]
    files = race(lambda graph: save_topology(tmp_path, graph), graphs)
    assert {file.name for file in files} == {"mine.toml", "mine-2.toml"}
    assert [file.read_text(encoding="utf-8") for file in files] == [topology_to_toml(graph) for graph in graphs]


# NFS without a lock service, Lustre without `flock`, Cray's DVS (the kernel's internal ENOTSUPP), and FUSE drivers.
@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS, 524, errno.EIO])
def test_peer_starts_on_a_file_system_without_locks(home, tmp_path, monkeypatch, code):
    remove_locks(monkeypatch, code)
    token = create_network("lab").token
    page = OpenPage(address="http://127.0.0.1:1/", kind="peer")
    with lock_identity("lab", "ann"), lock_run_folder(tmp_path / "runs" / "ann"), register_page(page):
        assert load_key_ring("lab").token == token
        assert list(local_peer_ids("lab")) == ["ann"]
        assert (tmp_path / "runs" / "ann").is_dir()


@needs_flock
def test_lock_holds_on_a_share_that_cannot_change_permissions(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fchmod", failing(errno.EOPNOTSUPP))
    holder = FileLock(tmp_path / "lock")
    assert holder.acquire()
    assert not FileLock(tmp_path / "lock").acquire(0.0)
    holder.release()


@needs_flock
def test_page_of_another_machine_is_kept_if_its_lock_is_invisible(home, monkeypatch):
    monkeypatch.setattr("fcntl.flock", lambda descriptor, operation: None)
    monkeypatch.setattr("socket.gethostname", lambda: "elsewhere")
    with register_page(OpenPage(address="http://127.0.0.1:1/", kind="peer")):
        monkeypatch.setattr("socket.gethostname", lambda: "here")
        assert list_open_pages() == []
        assert len(list((home / "pages").iterdir())) == 1


@needs_flock
def test_lock_that_smb_denies_is_busy(tmp_path, monkeypatch):
    monkeypatch.setattr("fcntl.flock", failing(errno.EACCES))
    assert not FileLock(tmp_path / "lock").acquire(0.0)
    with monkeypatch.context() as patch:
        patch.setattr(os, "read", failing(errno.EACCES))
        note = read_lock_note(tmp_path / "lock")
    assert note == b""


def test_lock_is_retried_if_another_machine_has_deleted_its_file(tmp_path, monkeypatch):
    def fail_once(descriptor):
        monkeypatch.setattr(os, "fstat", real_fstat)
        failing(errno.ESTALE)()

    real_fstat = os.fstat
    monkeypatch.setattr(os, "fstat", fail_once)
    lock = FileLock(tmp_path / "lock")
    assert lock.acquire()
    lock.release()


@pytest.mark.slow
def test_resumed_run_and_sweep_on_a_bare_share_equal_those_on_a_disk(tmp_path, monkeypatch):
    settings = {"data": "digits", "model": "logistic", "peers": 3, "steps": 1}

    def run(folder):
        p2pfl.simulate(**settings, rounds=2, out=folder / "run", progress=False)
        p2pfl.simulate(**settings, rounds=4, out=folder / "run", progress=False, resume=True)
        grid = {"topology": {"path": networkx.path_graph(3)}}
        table = p2pfl.sweep(settings | {"rounds": 2}, grid, out=folder / "sweep", workers=1, shard="1/2")
        assert table["error"].isna().all()
        return (folder / "run" / "metrics.csv").read_text(encoding="utf-8").count("\n"), list(table["accuracy_mean"])

    on_disk = run(tmp_path / "disk")
    use_bare_share(monkeypatch)
    assert run(tmp_path / "share") == on_disk


def write_table(path):
    from p2pfl.analysis import tables

    tables.write(path, "new")


def write_figure(path):
    from matplotlib.figure import Figure

    from p2pfl.analysis.plots import style

    style.save(Figure((1, 1)), path)


@needs_flock  # Windows cannot replace an open file either
@pytest.mark.parametrize("write", [write_table, pytest.param(write_figure, marks=pytest.mark.slow)])
def test_analysis_does_not_disturb_a_reader_of_its_last_output(write, tmp_path):
    path = tmp_path / "output.svg"
    path.write_bytes(b"old")
    with path.open("rb") as reader:
        write(path)
        assert reader.read() == b"old"
    assert path.read_bytes() != b"old"
