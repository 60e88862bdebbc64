"""Tests that a Ray cluster that p2pfl starts makes no outside request."""

import os
import subprocess
import sys
from importlib.machinery import ModuleSpec
from unittest.mock import MagicMock

import pytest

from p2pfl.errors import UsageError
from p2pfl.simulation.ray.cluster import connect_to_cluster
from p2pfl.simulation.ray.offline import offline_options
from tests.support.messages import naming
from tests.support.namespaces import lan, namespace_blocker
from tests.support.request_recorder import read_records, recording_environment

CONTROL_URL = "http://127.0.0.1:1/control"
PROGRAM = f"""
import contextlib, ray, requests, p2pfl
from ray._private.accelerators import TPUAcceleratorManager
from p2pfl.simulation.ray.cluster import connect_to_cluster

def request_control_url():
    with contextlib.suppress(OSError):
        requests.get({CONTROL_URL!r})

TPUAcceleratorManager.get_current_node_num_accelerators = staticmethod(lambda: 4)
with connect_to_cluster(cpus=1):
    ray.get(ray.remote(request_control_url).remote())
    p2pfl.simulate(peers=3, samples=20, rounds=2, engine="ray", progress=False)
    print(ray.nodes()[0]["NodeManagerAddress"])
"""


@pytest.fixture
def ray(monkeypatch):
    ray = MagicMock(__spec__=ModuleSpec("ray", None), __version__="9.1")
    ray.is_initialized.return_value = False
    ray.exceptions.RayError = ray.exceptions.RayTaskError = ZeroDivisionError
    monkeypatch.setitem(sys.modules, "ray", ray)
    return ray


@pytest.mark.exhaustive
@pytest.mark.namespaces
@pytest.mark.skipif(namespace_blocker() is not None, reason=str(namespace_blocker()))
@pytest.mark.computes
def test_local_cluster_makes_no_outside_request(tmp_path):
    environment = recording_environment(tmp_path) | {"HOME": str(tmp_path)}
    with lan(1) as (host,):
        process = host.start([sys.executable, "-c", PROGRAM], env=environment, stdout=subprocess.PIPE, text=True)
        output, _ = process.communicate(timeout=300)
        assert process.returncode == 0
    assert read_records(tmp_path, "request") == [CONTROL_URL]  # this request shows that workers have the mock
    assert any("agent.py" in command for command in read_records(tmp_path, "process"))
    assert output.split()[-1] == "127.0.0.1"


@pytest.mark.parametrize(
    "name",
    [
        "_private",
        "_private.node.Node.start_api_server",
        "_private.ray_constants.ENABLE_RAY_CLUSTER",
        "_private.ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV",
    ],
)
def test_local_cluster_is_refused_if_requests_cannot_be_turned_off(ray, monkeypatch, name):
    monkeypatch.delattr(f"ray.{name}")
    with pytest.raises(UsageError, match=naming("Ray 9.1", "metadata", "address")), connect_to_cluster():
        pass
    ray.init.assert_not_called()
    with connect_to_cluster("auto"):
        ray.init.assert_called_once()


@pytest.mark.parametrize("address", [None, "local", "auto"])
def test_every_address_that_starts_a_cluster_omits_the_api_server(ray, monkeypatch, address):
    monkeypatch.setenv("RAY_ADDRESS", "local")
    node_class = ray._private.node.Node
    ray.init.side_effect = lambda *_, **__: node_class.start_api_server()
    with connect_to_cluster(address):
        ray.init.assert_called_once()
    node_class.start_api_server.assert_not_called()


@pytest.mark.exhaustive
def test_local_cluster_under_uv_run_uploads_and_installs_nothing(monkeypatch):
    """Ray's own rule decides, but `uv run`, its hook and the start of the cluster are mocks."""
    ray = pytest.importorskip("ray")
    uv_hook = pytest.importorskip("ray._private.runtime_env.uv_runtime_env_hook")
    monkeypatch.setattr(uv_hook, "_get_uv_run_cmdline", lambda: ["uv", "run", "p2pfl"])
    monkeypatch.setattr(uv_hook, "hook", lambda given: {**given, "working_dir": ".", "py_executable": "uv run"})
    monkeypatch.setattr(ray._private.ray_constants, "RAY_ENABLE_UV_RUN_RUNTIME_ENV", True)
    environments = []

    def init(address, runtime_env, **options):
        environments.append(set(ray._private.worker._maybe_modify_runtime_env(runtime_env, False)))

    monkeypatch.setattr(ray, "init", init)
    with connect_to_cluster():
        pass
    ray.init("local", runtime_env={})  # as the user's own cluster would start
    assert environments == [{"env_vars"}, {"working_dir", "py_executable"}]


def test_hook_for_uv_is_off_while_a_local_cluster_starts(ray):
    with offline_options(ray):
        assert ray._private.ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV is False
        assert os.environ["RAY_ENABLE_UV_RUN_RUNTIME_ENV"] == "0"


def test_later_clusters_of_the_user_are_unchanged(ray, monkeypatch):
    def read_state():
        constants = ray._private.ray_constants
        switches = constants.ENABLE_RAY_CLUSTER, constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV
        return dict(os.environ), ray._private.node.Node.start_api_server, switches

    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")
    before = read_state()
    with pytest.raises(KeyboardInterrupt), offline_options(ray):
        raise KeyboardInterrupt
    assert read_state() == before


@pytest.mark.parametrize(
    ("job_mebibytes", "store_bytes"), [(0, None), (1000, 300 << 20), (100, 75 << 20), (500_000, 10**10)]
)
def test_object_store_of_a_local_cluster_fits_the_slurm_job(ray, monkeypatch, job_mebibytes, store_bytes):
    monkeypatch.setenv("SLURM_MEM_PER_NODE", str(job_mebibytes))
    with connect_to_cluster("local"):
        assert ray.init.call_args.kwargs.get("object_store_memory") == store_bytes
