"""Tests that the package's public names are as expected, can be imported, and are documented."""

import importlib
import inspect
import subprocess
import sys
from collections.abc import Iterator

import pytest

import p2pfl
from tests.support.messages import naming

NAMES = [
    "Algorithm",
    "Client",
    "Compressor",
    "Data",
    "Diagnosis",
    "FederatedDataLoader",
    "FederatedDataset",
    "FitResult",
    "Learner",
    "Ledger",
    "LocalNetwork",
    "LocalResult",
    "LoopPeer",
    "Outcome",
    "P2pflError",
    "Peer",
    "Recipe",
    "Result",
    "Rule",
    "Run",
    "Schedule",
    "SimulatedRun",
    "Statistics",
    "StepCorrection",
    "StudyResult",
    "Topology",
    "TorchLearner",
    "Verdict",
    "average",
    "build_model",
    "connect",
    "create_network",
    "diagnose",
    "federate",
    "gossip",
    "join_network",
    "load_curves",
    "load_data",
    "load_model",
    "load_run",
    "load_topology",
    "recommend",
    "sandbox",
    "secure_fit",
    "secure_fit_async",
    "secure_statistics",
    "secure_statistics_async",
    "sendable",
    "simulate",
    "sweep",
    "workers",
]


def public_methods() -> Iterator[tuple[str, object]]:
    """Yield the methods and properties that the public classes define."""
    for name in NAMES:
        value = getattr(p2pfl, name)
        if not inspect.isclass(value):
            continue
        for key, member in vars(value).items():
            if key.startswith("_") or not (callable(member) or inspect.isdatadescriptor(member) or _wraps(member)):
                continue
            if inspect.ismemberdescriptor(member):  # struct fields
                continue
            yield f"{name}.{key}", member


def _wraps(member: object) -> bool:
    return isinstance(member, classmethod | staticmethod) or hasattr(member, "func")


def docstring_of(member: object) -> str:
    """Return the docstring of a member, or of the function that it wraps."""
    return inspect.getdoc(getattr(member, "__func__", member)) or ""


def test_all_lists_expected_names() -> None:
    assert p2pfl.__all__ == NAMES


def test_lazy_import_table_lists_expected_names() -> None:
    assert sorted(p2pfl._HOMES) == NAMES


@pytest.mark.parametrize("name", NAMES)
def test_public_name_resolves_and_has_docstring(name: str) -> None:
    value = getattr(p2pfl, name)
    assert value is getattr(importlib.import_module(value.__module__), name)
    first = docstring_of(value).partition("\n")[0]
    assert len(first) > 15
    assert not first.startswith(f"{name}(")  # the default docstring of a dataclass


def test_every_public_method_has_docstring() -> None:
    methods = dict(public_methods())
    assert {"Peer.run", "Run.metrics", "Recipe.network", "LocalNetwork.add", "Topology.connected"} <= set(methods)
    protocol = {f"TorchLearner.{name}" for name in vars(p2pfl.Learner) if not name.startswith("_")}  # see `Learner`
    assert [name for name, method in methods.items() if not docstring_of(method) and name not in protocol] == []


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match=naming("'p2pfl'", "'Pear'")):
        p2pfl.Pear  # noqa: B018


@pytest.mark.slow
def test_dir_lists_public_names_without_importing_them() -> None:
    program = "import p2pfl, sys; print(set(p2pfl.__all__) <= set(dir(p2pfl)), 'torch' in sys.modules)"
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (process.stdout, process.stderr) == ("True False\n", "")
