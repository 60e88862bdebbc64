"""Absurd sizes are rejected with their limit, before memory is allocated and before PyTorch is imported."""

import json
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl import text_files
from p2pfl.analysis.loading.run import Run as SavedRun
from p2pfl.data.tables.declarations.declared_preprocessing import read_preprocessing_file
from p2pfl.errors import DataError, ModelError, RecipeError, TopologyError
from p2pfl.graphs import named
from p2pfl.recipe import size_limits
from p2pfl.recipe.topology_files import load_topology
from p2pfl.text_files import TomlLimitError, parse_toml
from tests.support.containers import use_container

pytestmark = pytest.mark.slow

Run = Callable[..., tuple[int, str, str]]

DEEP = "[" * 5000 + "]" * 5000
DEEP_JSON = "[" * 1_000_000 + "]" * 1_000_000  # in Python 3.14, only the size of the stack limits a parser written in C
BILLION = "1000000000"
HUNDRED = ", ".join(map(str, range(1, 101)))
FILES = {
    "deep.toml": f"rounds = {DEEP}\n",
    "peers.toml": f"peers = {BILLION}\n",
    "listed.toml": f"peers = [4, {BILLION}]\n",
    "models.toml": f'peers = {BILLION}\nmodel = ["logistic", "mlp"]\n',
    "rounds.toml": f"seed = 1\nrounds = {10**12}\n",
    "wide.toml": f'model = "mlp:hidden={BILLION}"\n',
    "noise.toml": "[privacy]\nnoise = inf\n",
    "grid.toml": "".join(f"{name} = [{HUNDRED}]\n" for name in ("seed", "rounds", "epochs")),
}
REJECTED_COMMANDS = {  # maps each command to the limit that its error must state
    f"topology show ring --peers {BILLION}": "50,000,000",
    "topology show hypercube --peers 33554432": "2e+08",
    "topology show deep.toml": "100 levels",
    f"topology show ring --parameters {10**400}": str(sys.maxsize),
    f"average --rounds {BILLION}": "200,000,000",
    f"average --scheme all-reduce --peers {BILLION}": "50,000,000",
    f"average --scheme moshpit:size={BILLION},dims={BILLION}": "64",
    f"simulate --peers {BILLION}": "50,000,000",
    "simulate --topology complete --peers 100000 --model logistic": "3e+07",
    f"simulate --data quadratic:dim={BILLION}": "GB",
    "simulate --model mlp:hidden=1000000-1000000": "GB",
    f"simulate --model mlp:hidden={BILLION}": "1048576",
    f"simulate --peers 1000 --samples {BILLION}": "GB",
    f"simulate --rounds {10**12}": "2147483648",
    "simulate --lr inf": "finite",
    "simulate deep.toml": "100 levels",
    "recipe check deep.toml": "100 levels",
    "recipe check peers.toml": "50,000,000",
    "recipe check listed.toml": "50,000,000",
    "recipe check /dev/zero": "64 MB",
    "recipe check noise.toml": "line 2",
    "simulate rounds.toml": "line 2",
    "sweep listed.toml": "50,000,000",
    "sweep models.toml": "50,000,000",
    "start rounds.toml": "2147483648",
    "start wide.toml": "1048576",
    "start --image-shape 3x100000x100000": "99,999",
    "dataset add images images --image-shape 3x99999x99999": "8 GiB",
    "dataset update images --image-shape 3x30000x30000": "GB",
    "topology show ring --peers 50000000": "GB",
    "topology show torus --peers 25000000": "GB",
    "topology compare ring one-peer-exponential --peers 4000000": "GB",
    "average --topology exponential --peers 4000000": "GB",
    "sweep grid.toml": "250,000",
    "policy explain deep.toml": "100 levels",
}
PROGRAM = """
import contextlib, io, json, resource, sys
from p2pfl.cli.app import main
resource.setrlimit(resource.RLIMIT_DATA, (4 << 30, 4 << 30))
results = {}
for command in sys.argv[1:]:
    sys.argv = ["p2pfl", *command.split()]
    with contextlib.redirect_stderr(io.StringIO()) as err:
        try:
            main()
        except SystemExit as end:
            results[command] = end.code, "torch" in sys.modules, err.getvalue()
print(json.dumps(results))
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="limits the process's memory, which needs Linux")
def test_commands_report_limit_without_importing_torch(tmp_path: Path) -> None:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-c", PROGRAM, *REJECTED_COMMANDS]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True)
    results = json.loads(process.stdout)
    for command_line, limit in REJECTED_COMMANDS.items():
        status, has_torch, message = results[command_line]
        assert (status, has_torch, limit in message) == (2, False, True), (command_line, message)


@pytest.mark.parametrize(
    "text",
    [
        f"a = {DEEP}",
        "a = " + "[" * 150 + "]" * 150,
        "a = " + "{a = " * 5000 + "1" + "}" * 5000,
        "a." * 5000 + "a = 1",
        "[" + "a." * 5000 + "a]",
        "a = {" + "a." * 500 + "a = 1}",
        "a = " + "9" * 5000,
        "a = [0x" + "f" * 5000 + "]",
    ],
    ids=range(8),
)
def test_parse_toml_rejects_deep_nesting_and_long_integers(text: str) -> None:
    with pytest.raises(TomlLimitError):
        parse_toml(text)


@pytest.mark.parametrize(
    "template",
    [
        r'"\"".KEY = 1',
        r'"\\" . KEY = 1',
        "x = {KEY = 1}",
        "x = [{a = '#', KEY = 1}]",
        'x = {a = """\n"\\"""\'"""", KEY = 1}',
        "x = {a = '''\n\"\\'''', KEY = 1}",
        '# """\n[[ KEY ]]',
    ],
)
@pytest.mark.parametrize("part", ["a", r'"\""', "'\"'"])
def test_long_dotted_key_is_rejected_before_parsing(monkeypatch: pytest.MonkeyPatch, template: str, part: str) -> None:
    assert parse_toml(template.replace("KEY", ".".join(["k", *[part] * 20])))
    monkeypatch.setattr(tomllib, "loads", lambda _: {})
    with pytest.raises(TomlLimitError):
        parse_toml(template.replace("KEY", ".".join([part] * 200)))


@pytest.mark.parametrize("template", ['a = "\\"KEY"', "a = 'KEY'", 'a = """\nKEY"""', "a = '''\nKEY'''", "a = 1 # KEY"])
def test_dots_in_strings_and_comments_do_not_count_as_keys(template: str) -> None:
    assert list(parse_toml(template.replace("KEY", "a." * 200))) == ["a"]


@pytest.mark.exhaustive
def test_edge_list_size_is_limited_by_memory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "pair.edgelist"
    file.write_text("0 1\n#" + "-" * text_files.MAX_BYTES)
    assert load_topology(file).nodes == 2
    with pytest.raises(text_files.TextTooLargeError):
        text_files.read_text(file)
    monkeypatch.setattr(size_limits, "machine_memory_bytes", lambda: 10**7)
    with pytest.raises(TopologyError, match="5 MB"):
        load_topology(file)


@pytest.mark.parametrize(
    "spec",
    [
        *(name for name in named.NAMES if name not in ("cycle", "graph")),
        *("torus:rows=1", "random-regular:k=2", "small-world:k=2", "erdos-renyi:p=0.05", "epidemic-local:s=1"),
    ],
)
def test_edge_estimate_is_a_lower_bound(spec: str) -> None:
    assert size_limits._min_edges(spec, 256) <= len(named.schedule(spec, 256).at(0).pairs)


def test_container_memory_limit_is_respected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_container(monkeypatch, tmp_path, memory_bytes=1_000_000)
    assert load_topology("ring", 1000).nodes == 1000
    with pytest.raises(TopologyError, match="GB"):
        load_topology("ring", 100_000)


def test_parse_toml_ignores_brackets_in_strings_and_comments() -> None:
    assert parse_toml(f'a = "{DEEP}"  # {DEEP}\nb.c = [[1]]') == {"a": DEEP, "b": {"c": [[1]]}}


@pytest.mark.parametrize(
    ("name", "text", "part"),
    [
        ("recipe.toml", f"rounds = {DEEP}", "recipe"),
        ("summary.json", f'{{"a": {DEEP_JSON}}}', "summary"),
        ("events.jsonl", f'{{"a": {DEEP_JSON}}}\n', "events"),
    ],
    ids=["recipe", "summary", "events"],
)
def test_deeply_nested_run_file_error_names_the_file(tmp_path: Path, name: str, text: str, part: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(DataError, match=name):
        getattr(SavedRun(tmp_path), part)


def test_deeply_nested_preprocessing_file_error_names_the_file(tmp_path: Path) -> None:
    (tmp_path / "deep.toml").write_text(FILES["deep.toml"])
    with pytest.raises(DataError, match=r"deep\.toml.*100 levels"):
        read_preprocessing_file(tmp_path / "deep.toml")


@pytest.mark.parametrize("name", named.NAMES)
def test_every_topology_rejects_too_many_peers(name: str) -> None:
    with pytest.raises(TopologyError, match="50,000,000"):
        named.schedule(name, 1 << 50)


@pytest.mark.parametrize(
    ("model", "shape"),
    [
        ("mlp:hidden=30-20", (1,)),
        ("cnn:channels=9,hidden=70", (1, 8, 8)),
        ("gru:hidden=40,words=50", (4,)),
        ("transformer:hidden=40,layers=3,words=50", (4,)),
    ],
)
def test_model_is_rejected_only_if_it_cannot_fit(
    monkeypatch: pytest.MonkeyPatch, model: str, shape: tuple[int, ...]
) -> None:
    needed_bytes = 8 * sum(tensor.numel() for tensor in p2pfl.build_model(model, shape, 2).parameters())
    monkeypatch.setattr(size_limits, "machine_memory_bytes", lambda: needed_bytes)
    p2pfl.build_model(model, shape, 2)
    monkeypatch.setattr(size_limits, "machine_memory_bytes", lambda: needed_bytes // 2)
    with pytest.raises(ModelError):
        p2pfl.build_model(model, shape, 2)


def test_python_api_has_the_same_limits(tmp_path: Path) -> None:
    with pytest.raises(TopologyError):
        p2pfl.simulate(peers=1 << 31)
    with pytest.raises(DataError, match="GB"):
        p2pfl.load_data(f"quadratic:dim={BILLION},groups={BILLION}")
    with pytest.raises(RecipeError, match="250,000"):
        p2pfl.sweep(grid={name: list(range(1, 64)) for name in ("seed", "rounds", "epochs")}, out=tmp_path)


def test_shard_count_is_limited_by_sample_count(run: Run) -> None:
    status, _, err = run("simulate", "--data", "digits", "--peers", "2", "--split", f"shards:each={10**12}")
    assert (status, "1438" in err) == (2, True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("peers", [2, 64])
def test_huge_batch_size_trains_on_the_full_batch(peers: int) -> None:
    huge, full = (
        p2pfl.simulate(data="digits", model="logistic", peers=peers, rounds=1, batch_size=size).vectors
        for size in (1 << 31, 2000)
    )
    torch.testing.assert_close(huge, full)


def test_memory_limit_is_at_most_the_physical_memory() -> None:
    psutil = pytest.importorskip("psutil")
    assert 10**8 < size_limits.machine_memory_bytes() <= psutil.virtual_memory().total
