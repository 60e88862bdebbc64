"""Runs the scripts of `examples/own_loop`, and other loops, as processes with real sockets."""

from importlib.resources import files

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.numpy import load

from tests.support import joint_snippets
from tests.support.loop_scripts import SCRIPTS, TIMEOUT_S, Sites, without_p2pfl

FORKING_SCRIPT = """
import socket, threading, urllib.request
import psutil, torch, p2pfl
from p2pfl.runtime.random_state import global_rng_states
from p2pfl.storage.open_pages import list_open_pages

class Sockets(torch.utils.data.Dataset):
    def __len__(self):
        return 1
    def __getitem__(self, index):
        return [each.fd for each in psutil.Process().net_connections()]

def loop(number, model, optimizer):
    with p2pfl.gossip(model, optimizer, every=1, name=f"site-{number}", page=0 if number else None) as peer:
        for _ in range(3):
            optimizer.step()
        if number:
            assert urllib.request.urlopen(list_open_pages()[0].address).status == 200
            assert len(psutil.Process().net_connections()) > 4
            loader = torch.utils.data.DataLoader(
                Sockets(), None, num_workers=1, multiprocessing_context="fork", generator=torch.Generator()
            )
            assert list(loader) == [[own_socket.fileno()]], list(loader)
    assert peer.result.common_model["agreed"]

own_socket = socket.create_server(("127.0.0.1", 0))
sites = [(model, torch.optim.SGD(model.parameters(), 0.1)) for model in (torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))]
states = global_rng_states()
threading.Thread(target=loop, args=(0, *sites[0]), daemon=True).start()
loop(1, *sites[1])
assert global_rng_states() == states
own_socket.close()
"""

UNGUARDED_SCRIPT = """
import torch, p2pfl

with p2pfl.gossip(torch.nn.Linear(1, 1), min_peers=1):
    list(torch.utils.data.DataLoader(range(3), num_workers=1, multiprocessing_context="spawn"))
"""


@pytest.mark.exhaustive
def test_worker_of_a_script_without_a_main_guard_names_it_and_joins_no_run(tmp_path):
    (tmp_path / "script.py").write_text(UNGUARDED_SCRIPT)
    with Sites("", tmp_path) as sites:
        assert sites.run("script.py", log="script").wait(120) == 1
        assert 'training under `if __name__ == "__main__":`' in sites.output("script")
        assert "joins the run" not in sites.output("script")


@pytest.mark.parametrize("name", SCRIPTS)
def test_script_differs_by_at_most_three_lines(name):
    source, changed = without_p2pfl(name)
    compile(source, name, "exec")
    assert 2 <= changed <= 3


@pytest.mark.exhaustive
@pytest.mark.waits(5)
def test_forked_workers_keep_no_socket_of_the_peer_and_no_generator_is_used(tmp_path):
    (tmp_path / "script.py").write_text(FORKING_SCRIPT)
    with Sites("", tmp_path) as sites:
        assert sites.run("script.py", log="script").wait(120) == 0, sites.output("script")


@pytest.mark.exhaustive
@pytest.mark.waits(60)
@pytest.mark.parametrize("name", SCRIPTS)
def test_three_processes_end_with_identical_weights_that_beat_training_alone(name, tmp_path):
    with Sites(name, tmp_path) as sites:
        scores = sites.scores_together()
        assert sites.have_same_weights()
        assert name == "gan" or min(scores) > sites.score_alone() + 0.2


@pytest.mark.exhaustive
@pytest.mark.waits(30)
def test_hospitals_save_one_file_with_the_pooled_scaling(tmp_path):
    with Sites("hospitals", tmp_path) as sites:
        processes = [*map(sites.start, range(4))]
        scores = [sites.score(process, site) for site, process in enumerate(processes)]
    [saved] = {(tmp_path / f"model-{site}.safetensors").read_bytes() for site in range(4)}
    table = pd.read_csv(files("p2pfl.data.sources") / "heart.csv")
    trained = table[table.groupby("hospital").cumcount() % 5 > 1][["age", "blood pressure", "cholesterol"]]
    np.testing.assert_allclose(load(saved)["mean"][:3], trained.mean())
    np.testing.assert_allclose(load(saved)["std"][:3], trained.std(ddof=0))
    assert np.mean(scores) > 0.75  # a single hospital has only 25 to 61 test patients


@pytest.mark.exhaustive
@pytest.mark.waits(30)
@pytest.mark.parametrize("kind", joint_snippets.TRAININGS)
def test_snippet_of_the_guide_scales_by_pooled_rows_stops_together_and_keeps_one_epoch(kind, tmp_path):
    with Sites("", tmp_path) as sites:
        processes = [sites.run("-m", joint_snippets.__name__, kind, site, log=site) for site in "012"]
        assert [process.wait(TIMEOUT_S) for process in processes] == [0] * 3, [*map(sites.output, "012")]
    (epoch, best), *others = (torch.load(tmp_path / f"result-{site}.pt") for site in "012")
    assert 3 <= epoch < 90
    for other in others:
        torch.testing.assert_close(other, (epoch, best))
    rows = torch.cat([rows for rows, _ in joint_snippets.TRAIN])
    np.testing.assert_allclose([best["mean"], best["std"]], [rows.mean(0), rows.std(0, correction=0)], rtol=1e-4)


@pytest.mark.exhaustive
@pytest.mark.waits(60)
def test_killed_process_rejoins_and_all_end_with_the_common_model(tmp_path):
    with Sites("plain", tmp_path) as sites:
        sites.scores_after_restart()
        assert sites.have_same_weights()
