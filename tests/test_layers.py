"""Tests the package's layering: imports only go downward, and the mathematics and protocol layers do no I/O."""

import ast
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path, PurePath

import pytest

from tests.support import sources

LAYERS = {
    # shared types and helpers
    "command_lines": 0,
    "errors": 0,
    "events": 0,
    "lazy_torch": 0,
    "limits": 0,
    "lazy_exports": 0,
    "migrations": 0,  # but see `MIGRATION_LAYERS`
    "printable": 0,
    "reasons": 0,
    "seeds": 0,
    "specs": 0,
    "setting_references": 0,
    "torch_fallbacks": 0,
    "types": 0,
    # mathematics
    "averaging": 1,
    "graphs": 1,
    "optimization": 1,
    "privacy": 1,
    "trust": 1,
    "vectors": 1,
    # peer logic without I/O
    "protocol": 2,
    # sockets, processes and threads
    "network": 3,
    "runtime": 3,
    "text_files": 3,
    # inputs and outputs of a run
    "budget": 4,
    "data": 4,
    "learning": 4,
    "recipe": 4,
    "safe_graph": 4,
    "storage": 4,
    "telemetry": 4,
    # protocol drivers, which do not import each other
    "live": 5,
    "relay": 5,
    "simulation": 5,
    "extensions": 5,  # but see `EXTENSION_LAYERS`
    # features built on peers and runs
    "analysis": 6,
    "audit": 6,
    "bench": 6,
    "demo": 6,
    "desk": 6,
    "doctor": 6,
    "fits": 6,
    "grid": 6,
    "invitation": 6,
    "loop": 6,
    "page": 6,
    "service": 6,
    "standby": 6,
    "sweeps": 6,
    "cli": 7,
    # public modules
    "__main__": 8,
    "huggingface": 8,
    "lightning": 8,
    "plots": 8,
    "presets": 8,
    "schedules": 8,
    "": 8,  # the package itself, which imports the public names lazily
}
EXTENSION_LAYERS = {
    "protocol": 2,
    "monitor": 2,
    "arrivals": 2,
    "lengths": 2,
    "weights": 2,
    "record": 2,
    "live": 5,
    "saved_votes": 5,
    "run_folder": 5,
    "command": 7,
}  # by the module's name
# The other modules of these packages belong to the protocol's layer.
PURE_EXTENSIONS = ("p2pfl.extensions.agreement.", "p2pfl.extensions.loops.means.")
MIGRATION_LAYERS = {  # each of these is in the layer of the files that it reads, and counts as a folder of its own
    "p2pfl.migrations.answers": 4,
    "p2pfl.migrations.model_privacy": 4,
    "p2pfl.migrations.run_logs": 4,
    "p2pfl.migrations.sweeps": 6,
    "p2pfl.migrations.voters": 4,
}
SIBLINGS = {"live", "simulation"}
MAX_PURE_LAYER = 2  # layers up to this one do no I/O, and receive time and randomness as arguments
IMPURE_MODULES = {
    "aiohttp",
    "asyncio",
    "ifaddr",
    "io",
    "logging",
    "multiprocessing",
    "os",
    "pathlib",
    "random",
    "secrets",
    "shutil",
    "socket",
    "subprocess",
    "tempfile",
    "threading",
    "time",
    "zeroconf",
}
PICKLE_MODULES = {"cloudpickle", "dill", "joblib", "marshal", "pickle", "shelve"}
# These may pickle, from a process to its own children or Ray tasks. A Ray task unpickles after its files have arrived.
OWN_WORKERS = ("p2pfl.simulation.workers.", "p2pfl.simulation.sweeps.on_node")
WEIGHTS_READER = "p2pfl.storage.models.weight_files"  # may call `torch.load`, for the user's own --init file
LOGGING_GUARD = ("p2pfl.errors", "logging")  # `quiet_import` protects the root logger, and logs nothing
SHELL_DETECTION = ("p2pfl.printable", "os")  # `shell_quote` reads one environment variable
FORBIDDEN_CALLS = {
    "torch.load",
    "torch.jit.load",
    "torch.export.load",
    "eval",
    "exec",
    "open",
}  # `open`: pure layers only


def top_level_name(module: str) -> str:
    """Return the name of the top-level subpackage or module of p2pfl that a module belongs to."""
    return module.split(".")[1] if "." in module else ""


def migration_of(module: str) -> str:
    """Return the entry of `MIGRATION_LAYERS` that a module belongs to, or ""."""
    name = ".".join(module.split(".")[:3])
    return name if name in MIGRATION_LAYERS else ""


def layer_of(module: str) -> int | None:
    """Return the layer of a p2pfl module, or None if it is not in `LAYERS`."""
    if top_level_name(module) == "extensions":
        default = LAYERS["protocol" if module.startswith(PURE_EXTENSIONS) else "extensions"]
        return EXTENSION_LAYERS.get(module.rpartition(".")[2], default)
    if migration_of(module):
        return MIGRATION_LAYERS[migration_of(module)]
    return LAYERS.get(top_level_name(module))


def imports(tree: ast.Module) -> Iterator[str]:
    """Yield the full name of everything that a module imports, including imports inside functions."""
    for node in sources.nodes(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, "the package must use absolute imports"
            assert node.module is not None
            yield node.module
            if node.module in ("p2pfl", "torch"):
                yield from (f"{node.module}.{alias.name}" for alias in node.names)


def calls(tree: ast.Module) -> Iterator[str]:
    """Yield the plain or dotted name of every called function."""
    for node in sources.nodes(tree):
        if isinstance(node, ast.Call):
            name, attributes = node.func, []
            while isinstance(name, ast.Attribute):
                attributes.append(name.attr)
                name = name.value
            if isinstance(name, ast.Name):
                yield ".".join((name.id, *reversed(attributes)))


def violations(module: str, tree: ast.Module) -> list[str]:
    """Return a module's violations of the architecture rules."""
    layer = layer_of(module)
    if layer is None:
        return [f"{module} has no layer"]
    messages = []
    for name in imports(tree):
        top = name.partition(".")[0]
        if top == "p2pfl" and name != "p2pfl":
            imported_layer = layer_of(name)
            if imported_layer is None:
                messages.append(f"{module} imports {name}, which has no layer")
            elif imported_layer > layer:
                messages.append(f"{module} ({layer}) imports {name} ({imported_layer})")
            elif {top_level_name(module), top_level_name(name)} == SIBLINGS:
                messages.append(f"{module} imports its sibling {name}")
        elif name == "p2pfl" and module != "p2pfl" and not any(n.startswith("p2pfl.") for n in imports(tree)):
            messages.append(f"{module} imports the package itself")
        if top in IMPURE_MODULES and layer <= MAX_PURE_LAYER and (module, name) not in (LOGGING_GUARD, SHELL_DETECTION):
            messages.append(f"{module} imports {name}")
        if top in PICKLE_MODULES and not module.startswith(OWN_WORKERS):
            messages.append(f"{module} imports {name}")
    for name in calls(tree):
        if (module, name) == (WEIGHTS_READER, "torch.load"):
            continue
        if name in FORBIDDEN_CALLS and (name != "open" or layer <= MAX_PURE_LAYER):
            messages.append(f"{module} calls {name}")
    return messages


@cache
def modules() -> dict[str, ast.Module]:
    """Return the syntax tree of every module, keyed by its full name."""
    trees = {}
    for path, tree in sources.modules().items():
        parts = ("p2pfl", *PurePath(path).with_suffix("").parts)
        trees[".".join(parts).removesuffix(".__init__")] = tree
    return trees


@pytest.mark.slow
def test_every_module_respects_its_layer() -> None:
    assert len(modules()) > 50
    assert [violation for module, tree in modules().items() for violation in violations(module, tree)] == []


def internal_imports(module: str, tree: ast.Module, others: Collection[str]) -> set[str]:
    """Return the other p2pfl modules that a module imports, including local and type-only imports."""
    names = set()
    for node in sources.nodes(tree):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            full = {f"{node.module}.{alias.name}" for alias in node.names}
            names.update(full & set(others) or {str(node.module)})
    return (names & set(others)) - {module, "p2pfl"}


@cache
def import_graph() -> dict[str, set[str]]:
    """Return the import graph of the package's modules."""
    return {module: internal_imports(module, tree, modules()) for module, tree in modules().items()}


def topological_order(graph: Mapping[str, Collection[str]]) -> list[str]:
    """Return the modules in dependency order, or raise `CycleError` with the modules of a cycle."""
    return list(TopologicalSorter(graph).static_order())


@pytest.mark.slow
def test_torch_load_reads_only_weights_of_init_file() -> None:
    importers = [module for module, imported in import_graph().items() if WEIGHTS_READER in imported]
    assert importers == ["p2pfl.extensions.initial_weights.live"]
    source = ast.unparse(modules()[WEIGHTS_READER])
    assert source.count("torch.load(") == source.count("weights_only=True)") == 1


@pytest.mark.slow
def test_modules_have_no_import_cycle() -> None:
    assert len(topological_order(import_graph())) == len(modules())


def folder_of(module: str, depth: int) -> str:
    """Return the folder that contains a module, truncated to `depth` levels below the package."""
    if migration_of(module):
        return migration_of(module)
    is_folder = any(other.startswith(f"{module}.") for other in modules())
    return ".".join((module if is_folder else module.rpartition(".")[0]).split(".")[: 1 + depth])


@pytest.mark.slow
@pytest.mark.parametrize("depth", [1, 2, 3])
def test_folders_have_no_import_cycle(depth: int) -> None:
    """A folder and its subfolder count as two folders, so they must not import each other either."""
    folders = {module: folder_of(module, depth) for module in modules()}
    graph: dict[str, set[str]] = defaultdict(set)
    for module, others in import_graph().items():
        if layer_of(module) != LAYERS[""]:
            graph[folders[module]] |= {folders[name] for name in others} - {folders[module], "p2pfl"}
    order = topological_order(graph)
    assert order.index("p2pfl.graphs") < order.index("p2pfl.cli")


@pytest.mark.slow
def test_only_extensions_import_extensions() -> None:
    imported = {
        name for module, names in import_graph().items() if top_level_name(module) != "extensions" for name in names
    }
    assert [name for name in imported if top_level_name(name) == "extensions"] == []


@pytest.mark.slow
def test_no_test_file_imports_another() -> None:
    """Shared test code belongs in `tests.support`."""
    importing = re.compile(r"^ *(?:from [\w.]+ import (?:\(\s*)?|from |import )(?:\w+\.)*test_\w+", re.MULTILINE)
    assert importing.match("from tests.live.test_peer import run")
    assert importing.match("from tests.live import test_peer")
    files = Path(__file__).parent.rglob("*.py")
    assert [(file.name, line) for file in files for line in importing.findall(file.read_text(encoding="utf-8"))] == []


def test_import_cycle_is_detected() -> None:
    with pytest.raises(CycleError):
        topological_order({"a": {"b"}, "b": {"c"}, "c": {"a"}})


@pytest.mark.slow
def test_layer_table_matches_package_contents() -> None:
    assert {name.split(".")[1] for name in modules() if "." in name} == set(LAYERS) - {""}


@pytest.mark.parametrize(
    ("module", "source", "fault"),
    [
        (
            "p2pfl.graphs.bad",
            "from p2pfl.protocol.peer.core import PeerCore",
            "p2pfl.graphs.bad (1) imports p2pfl.protocol",
        ),
        ("p2pfl.network.bad", "import p2pfl.learning.learner", "p2pfl.network.bad (3) imports p2pfl.learning.learner"),
        (
            "p2pfl.live.driver.driver",
            "def late():\n    from p2pfl.cli import app",
            "p2pfl.live.driver.driver (5) imports p2pfl.cli",
        ),
        (
            "p2pfl.telemetry.run_folder.writer",
            "from p2pfl.live import peer",
            "p2pfl.telemetry.run_folder.writer (4) imports p2pfl.live (5)",
        ),
        (
            "p2pfl.live.bad",
            "import p2pfl.simulation.results.csv_rows",
            "p2pfl.live.bad imports its sibling p2pfl.simulation.results.csv_rows",
        ),
        ("p2pfl.protocol.bad", "from time import monotonic", "p2pfl.protocol.bad imports time"),
        ("p2pfl.protocol.bad", "import asyncio.queues", "p2pfl.protocol.bad imports asyncio.queues"),
        ("p2pfl.events", "import random", "p2pfl.events imports random"),
        ("p2pfl.vectors.layout", "open('model')", "p2pfl.vectors.layout calls open"),
        ("p2pfl.storage.models.model_files", "import pickle", "p2pfl.storage.models.model_files imports pickle"),
        (
            "p2pfl.storage.models.model_files",
            "import torch\ntorch.load('model')",
            "p2pfl.storage.models.model_files calls torch.load",
        ),
        ("p2pfl.loop.bad", "import p2pfl.cli.app", "p2pfl.loop.bad (6) imports p2pfl.cli.app (7)"),
        ("p2pfl.cli.bad", "eval('1')", "p2pfl.cli.bad calls eval"),
        ("p2pfl.novelty", "", "p2pfl.novelty has no layer"),
        ("p2pfl.live.peer", "from p2pfl.novelty import x", "p2pfl.live.peer imports p2pfl.novelty, which has no layer"),
    ],
)
def test_violation_is_detected(module: str, source: str, fault: str) -> None:
    assert [message for message in violations(module, ast.parse(source)) if message.startswith(fault)]


def test_compliant_module_has_no_violations() -> None:
    source = "import math\nimport torch\nfrom p2pfl.errors import ModelError\nmodel.eval()\nfile.open()\n"
    assert violations("p2pfl.vectors.layout", ast.parse(source)) == []


@pytest.mark.slow
@pytest.mark.parametrize("module", ["p2pfl", "p2pfl.analysis", "p2pfl.live.processes.pool"])
def test_import_loads_no_heavy_library(module: str) -> None:
    heavy = ("torch", "torchvision", "pandas", "scipy", "networkx", "numpy", "aiohttp", "zeroconf", "matplotlib")
    program = f"import sys, {module}; print([name for name in {heavy} if name in sys.modules])"
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (process.stdout, process.stderr) == ("[]\n", "")


@pytest.mark.slow
def test_command_is_imported_on_first_use_and_loads_no_heavy_library() -> None:
    heavy = ("torch", "torchvision", "pandas", "scipy", "networkx", "numpy", "aiohttp", "zeroconf", "matplotlib")
    program = (
        "import sys, typer, p2pfl.cli.app; commands = typer.main.get_command(p2pfl.cli.app.app).commands\n"
        "commands['start']; print([name in sys.modules for name in ('p2pfl.cli.peer.start', 'p2pfl.cli.grid')])\n"
        f"dict(commands); print([name for name in {heavy} if name in sys.modules])"
    )
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (process.stdout, process.stderr) == ("[True, False]\n[]\n", "")


@pytest.mark.exhaustive
def test_importing_a_peer_loads_no_analysis_library_private_training_or_secure_round() -> None:
    secure = ("protocol.rounds.secure", "protocol.rounds.synchronous.secure_round", "privacy.aggregation.recovery")
    optional = [f"p2pfl.{name}" for name in ("learning.dp", *secure)]
    assert set(optional) <= modules().keys()
    imported = "p2pfl.live.peer, p2pfl.learning.training.learner_builder, p2pfl.learning.training.torch_learner"
    unwanted = ["scipy", "pandas", "networkx", *optional]
    program = f"import sys, {imported}; print([name for name in {unwanted} if name in sys.modules])"
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (process.stdout, process.stderr) == ("[]\n", "")


@pytest.mark.system
def test_plain_peer_loads_no_unused_feature(tmp_path: Path) -> None:
    needed_modules = {  # by folder; a peer with a built-in dataset and --no-page loads no other module of the folder
        "averaging.compression": {"compressor", "encoding", "named"},
        "averaging.robust": {"apply", "named", "rule"},
        "data.images": {"specification"},
        "data.libsvm": set(),
        "data.sources": {"builtin", "data_functions", "frames", "load", "loaded_samples", "npz_files"},
        "data.tables": {
            *("declarations", "declarations.column", "declarations.declared_preprocessing"),
            *("declarations.specification", "parsing", "parsing.numbers"),
        },
        "data.text": {"encoding", "vocabulary"},
        "extensions.attack": set(),
        "extensions.classroom": {"live", "protocol", "scores"},
        "extensions.initial_weights": {"live", "protocol", "redrawing"},
        "extensions.stopping": {"live", "protocol"},
        "learning.models": {"image_inputs", "named", "next_word", "pretrained"},
        **{folder: set() for folder in ("analysis", "audit", "bench", "desk", "fits", "grid", "page", "relay")},
    }
    program = (
        "import sys, p2pfl.cli.app\n"
        "p2pfl.cli.app.app(sys.argv[1:], standalone_mode=False)\n"
        "print(*(name.removeprefix('p2pfl.') for name in sys.modules if name.startswith('p2pfl.')))"
    )
    flags = ["--insecure", "--no-page", "--alone", "no", "--min-peers", "1", "--rounds", "1", "--steps", "1"]
    command = [sys.executable, "-c", program, "start", *flags, "--network", "plain-imports", "--out", str(tmp_path)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert list(tmp_path.rglob("*.safetensors"))
    loaded = process.stdout.splitlines()[-1].split()
    assert "live.peer" in loaded
    for folder, needed in needed_modules.items():
        assert {name.removeprefix(f"{folder}.") for name in loaded if name.startswith(f"{folder}.")} <= needed


@pytest.mark.slow
def test_protocol_messages_and_events_import_no_io_modules() -> None:
    program = (
        "import sys, p2pfl.protocol.messages, p2pfl.events; print('asyncio' in sys.modules, 'socket' in sys.modules)"
    )
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (process.stdout, process.stderr) == ("False False\n", "")
