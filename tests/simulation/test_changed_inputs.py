"""Tests that a run uses the current values of its inputs, and that a sweep notices them wherever they come from."""

import itertools
import json
import os
import random
import shutil
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

import p2pfl
from p2pfl import plots
from p2pfl.migrations.sweeps import released_keys
from p2pfl.runtime.opened_files import OpenedFiles
from p2pfl.simulation.identity import data
from p2pfl.simulation.sweeps.plan import Plan
from tests.support.messages import mentions

TINY = {"peers": 2, "rounds": 1, "steps": 1, "model": "logistic"}
X = torch.linspace(-1, 1, 16).reshape(8, 2)
Y = torch.arange(8) % 2
READERS = {  # the module to import, and an expression that reads a number
    "open": ("io", "Path(path).read_bytes()"),
    "numpy": ("numpy", "numpy.load(path)"),
    "pandas": ("pandas", "pandas.read_csv(path, header=None)[0][0]"),
    "pyarrow": ("pyarrow.parquet", "pyarrow.parquet.read_table(path)['v'][0].as_py()"),
    "h5py": ("h5py", "h5py.File(path)['v'][()]"),
    "torch": ("torch", "torch.load(path, weights_only=True)"),
}
ORIGINS = [
    "json.loads(Path('config.json').read_bytes())",
    "'/'.join(os.environ['PARTS'].split())",
    "{path!r}",
    "{backwards!r}[::-1]",
]
USES = {
    "function": {"data": "mine.py:load"},
    "lazy": {"data": "mine.py:lazy"},
    "clients": {"clients": "mine.py:sites"},
    "model": {"model": "mine.py:net", "train": (X, Y), "test": (X, Y)},
    "schedule": {"data": "quadratic:dim=2", "model": None, "lr_schedule": "mine.py:rate"},
    "import": {"data": "mine.py:constant"},
}
CODE = """
import json, os, torch, {module}
from pathlib import Path
X, Y = torch.linspace(-1, 1, 16).reshape(8, 2), torch.arange(8) % 2
def value():
    path = {origin}
    return float({read})
def load():
    return (X * value(), Y), (X, Y)
class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return X[index] * value() + torch.rand(2), Y[index]
def lazy():
    return Noisy(), (X, Y)
def sites():
    return dict(a=(X * value(), Y), b=(X, Y))
def net():
    layer = torch.nn.Linear(2, 2)
    layer.weight.data *= value()
    return layer
def rate(round):
    return 1 / value()
def constant():
    return (X * VALUE, Y), (X, Y)
"""
_stamps = itertools.count(10**9)
reach = 1


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(sys, "path", [*sys.path])


def write(path, value, reader="open"):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with Path(path).open("w+b") as file:
        if reader == "numpy":
            np.save(file, value)
        elif reader == "pyarrow":
            pd.DataFrame({"v": [value]}).to_parquet(file)
        elif reader == "h5py":
            with sys.modules["h5py"].File(file, "w") as store:
                store["v"] = value
        elif reader == "torch":
            torch.save(value, file)
        else:
            file.write(str(value).encode())
    touch(path)


def touch(path):
    os.utime(path, (stamp := next(_stamps), stamp))


def write_code(origin, reader="open", end=""):
    module, read = READERS[reader]
    write("mine.py", CODE.format(module=module, origin=origin, read=read) + end)


def reused(settings, seeds=(0,), say=lambda text: None, workers=1):
    steps = []
    frame = p2pfl.sweep(TINY | settings, {"seed": [*seeds]}, out="out", workers=workers, progress=steps.append, say=say)
    assert frame["error"].dropna().tolist() == []
    return steps[-1].repeated


def sweep_as_released(settings, monkeypatch):
    with monkeypatch.context() as release:
        release.setattr(Plan.cells, "__defaults__", (lambda: released_keys._ReleasedHasher(OpenedFiles()),))
        reused(settings, [0, 1])
    for file in Path("out").glob("*/observed.json"):
        file.unlink()


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("reader", "use"), list(itertools.product(READERS, USES)))
def test_run_is_reused_exactly_if_the_file_that_it_read_is_unchanged(reader, use, tmp_path, monkeypatch):
    pytest.importorskip(READERS[reader][0])
    draw = random.Random(reader + use)
    path = (
        f"{draw.choice(['logs', '.cache', 'out', '../site-packages'])}/{draw.choice(['v.log', '.v', 'summary.json'])}"
    )
    path = path.replace("out/", "out/raw/")
    write("config.json", json.dumps(path))
    monkeypatch.setenv("PARTS", path.replace("/", " "))
    write_code(
        draw.choice(ORIGINS).format(path=path, backwards=path[::-1]),
        reader,
        "VALUE = value()" if use == "import" else "",
    )
    write(path, 1, reader)
    assert reused(USES[use]) == 0
    for value, is_changed in enumerate(draw.sample([True, False, False], 3), 2):
        write(path if is_changed else Path(path).with_name("other.log"), value, reader)
        touch(path)
        assert reused(USES[use]) == (0 if is_changed else 1)
    assert len(pd.read_csv("out/results.csv")) == 1


@pytest.mark.slow
def test_samples_count_without_any_file_and_outdate_other_runs(monkeypatch):
    write_code("0", end="def value(): return float(os.environ['scale'.upper()])")
    said = []
    for scale, seeds in (("1", [0, 1]), ("2", [0])):
        monkeypatch.setenv("SCALE", scale)
        assert reused(USES["lazy"], seeds, said.append) == 0
    assert any(mentions(text, "data", "2 earlier runs") for text in said)
    assert plots.compare("out").table["seeds"].tolist() == [1]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.exhaustive)])
def test_cached_file_counts_for_every_run_and_a_log_does_not(workers):
    schedule = "import functools\nvalue = functools.cache(value)\ndef rate(round):\n"
    schedule += "    log = Path('LOG'.lower() + '2')\n    log.write_bytes(log.read_bytes() + b'.')\n    return value()"
    write_code("f'v{1}'", end=schedule)
    write("log2", "")
    for value, expected in ((1, 0), (1, 2), (2, 0)):
        write("v1", value)
        assert (
            reused({"data": "quadratic:dim=2", "model": None, "lr_schedule": "mine.py:rate"}, [0, 1], workers=workers)
            == expected
        )


@pytest.mark.slow
def test_failed_load_keeps_the_runs_and_their_digests():
    write_code("f'v{1}'")
    write("v1", 1)
    reused(USES["function"])
    (record,) = Path("out").glob("*/observed.json")
    stored = record.read_bytes()
    Path("v1").unlink()
    said = []
    assert reused(USES["function"], say=said.append) == 1
    assert mentions(said[-1], "could not be checked")
    assert record.read_bytes() == stored


@pytest.mark.slow
@pytest.mark.parametrize(("cached", "expected"), [(1, 1), (2, 0)])
def test_missing_file_counts_only_if_the_samples_differ(cached, expected):
    write_code("f'v{1}'", end="read = value\ndef value(): return read() if Path(f'v{1}').exists() else 1.0")
    write("v1", cached)
    reused(USES["function"])
    Path("v1").unlink()
    assert reused(USES["function"]) == expected


@pytest.mark.slow
@pytest.mark.parametrize("use", ["model", "both"])
def test_missing_file_of_the_model_counts_although_the_samples_are_equal(use):
    optional = "read = value\ndef value(): return read() if Path(f'v{1}').exists() else 1.0\n"
    write_code("f'v{1}'", end=optional + "def load(): return (X + 0 * value(), Y), (X, Y)")
    settings = USES.get(use, {"model": "mine.py:net", "data": "mine.py:load"})
    write("v1", 2)
    reused(settings)
    Path("v1").unlink()
    assert reused(settings) == 0


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("listing", "unrelated"),
    [
        ("glob.glob(folder + '/v*')", "saved1/notes"),
        ("Path(folder).glob('v*')", "saved1/notes"),
        ("Path(folder).rglob('v*')", "saved1/notes"),
        ("Path(folder).iterdir()", "notes"),
        ("os.listdir(folder)", "notes"),
        ("next(os.walk(folder))[2]", "notes"),
    ],
)
def test_file_that_is_added_to_a_listed_folder_counts(listing, unrelated):
    write_code("0", end=f"import glob\ndef value():\n    folder = f'saved{{1}}'\n    return len(list({listing}))")
    for added, expected in (("saved1/v1", 0), (unrelated, 1), ("saved1/v2", 0)):
        write(added, 1)
        assert reused(USES["model"]) == expected


@pytest.mark.slow
def test_listing_of_a_data_function_counts_only_through_its_samples():
    write_code("max(name for name in os.listdir() if name.startswith('v'))")
    for added, value, expected in (("v1", 1, 0), ("notes", 1, 1), ("v2", 2, 0)):
        write(added, value)
        assert reused(USES["function"]) == expected


@pytest.mark.parametrize(("limit", "is_complete"), [(15, False), (16, True)])
def test_clients_share_one_budget(limit, is_complete, monkeypatch):
    monkeypatch.setattr(data, "_MAX_SAMPLES", limit)
    source = data.DataSource("clients", lambda: [Augmented(), Augmented()], None)
    assert data.read_data(source).is_complete == is_complete


def test_stream_that_cannot_be_copied_keeps_its_samples():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return self.samples

    stream = Stream()
    stream.samples = (number for number in range(3))
    assert not data.read_data(data.DataSource("train", lambda: stream, stream)).is_complete
    assert list(stream) == [0, 1, 2]


@pytest.mark.slow
def test_copied_project_checks_its_own_files(monkeypatch):
    write_code("Path(__file__).with_name(f'v{1}')")
    write("v1", 1)
    reused(USES["model"])
    monkeypatch.chdir(shutil.copytree(".", "../copy"))
    assert reused(USES["model"]) == 1
    write("v1", 2)
    assert reused(USES["model"]) == 0


class Augmented(torch.utils.data.Dataset):
    def __init__(self):
        self.generator = np.random.default_rng(0)

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + self.generator.random(), Y[index]


@pytest.mark.slow
def test_reading_the_data_does_not_advance_the_users_generators():
    def drawn_clients():
        generator = np.random.default_rng(0)
        return {"clients": lambda: {name: (X + generator.random(), Y) for name in "ab"}}

    def transformed():
        generator = np.random.default_rng(0)

        class Transformed(Augmented):
            def __getitem__(self, index):
                return X[index] + generator.random(), Y[index]

        return {"train": Transformed()}

    for make in (drawn_clients, transformed, lambda: {"train": Augmented()}):
        frame = p2pfl.sweep(TINY | make(), test=(X, Y), out="out", workers=1, say=print)
        assert frame["loss_mean"][0] == pytest.approx(
            p2pfl.simulate(**TINY, **make(), test=(X, Y)).summary["loss"]["mean"]
        )


@pytest.mark.slow
def test_unseeded_data_is_compared_by_its_files_with_a_note():
    write_code("f'v{1}'", "numpy", "def load(): return (X * value() + numpy.random.default_rng().random(), Y), (X, Y)")
    said = []
    for value, expected in ((1, 0), (1, 1), (2, 0)):
        write("v1", value, "numpy")
        assert reused(USES["function"], say=said.append) == expected
    assert mentions(said[0], "random")


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("value", "expected"), [(1, 1), (2, 0)])
def test_released_run_with_a_computed_file_name_is_kept_if_unchanged(value, expected, monkeypatch):
    write_code("f'site{1}.dat'")
    write("site1.dat", 1)
    sweep_as_released(USES["function"], monkeypatch)
    write("site1.dat", value)
    assert reused(USES["function"], [0]) == expected
    assert len(pd.read_csv("out/results.csv")) == 1 + expected
    assert reused(USES["function"], [0, 1]) == 1 + expected
    write("site1.dat", 3)
    assert reused(USES["function"]) == 0
    assert reused(USES["function"]) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("existed", [True, False])
def test_file_that_a_released_model_names_still_counts(existed, monkeypatch):
    write_code("'v1'", end="read = value\ndef value(): return read() if Path('v1').exists() else 1.0")
    if existed:
        write("v1", 2)
    sweep_as_released(USES["model"], monkeypatch)
    if existed:
        assert reused(USES["model"]) == 1
    write("v1", 3)
    assert reused(USES["model"]) == 0
    assert len(pd.read_csv("out/results.csv")) == 1
    assert reused(USES["model"], [0, 1]) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("use", [{"lr_schedule": "mine.py:late"}, {"metrics": "mine.py:score", "evaluate_every": 3}])
def test_file_that_native_code_reads_only_in_later_rounds_counts(use):
    pytest.importorskip("h5py")
    code = "def late(round): return 1 / value() if round > 2 else 1.0\ndef score(model): return value()"
    write_code("'v'", "h5py", code)
    for value in (1, 2):
        write("v", value, "h5py")
        settings = {"data": "quadratic:dim=2", "model": None, "rounds": 5, **use}
        assert [reused(settings), reused(settings)] == [0, 1]


@pytest.mark.slow
def test_file_that_moves_between_listed_folders_counts():
    write_code("0", end="def value(): return 1 + sum(p.parent.name == 'cat' for p in Path('pets').glob('*/*'))")
    write("pets/cat/1", 1)
    write("pets/dog/2", 1)
    reused(USES["schedule"])
    Path("pets/dog/2").rename("pets/cat/2")
    assert reused(USES["schedule"]) == 0


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("use", ["model", "schedule", "function"])
@pytest.mark.parametrize("folder", ["tempfile.mkdtemp()", "'scratch'"])
def test_temporary_folder_of_the_run_does_not_count(folder, use):
    code = f"""
import shutil, tempfile
def value():
    folder = Path({folder})
    folder.mkdir(exist_ok=True)
    torch.save(2, folder / 'v')
    total = sum(torch.load(file, weights_only=True) for file in folder.iterdir())
    shutil.rmtree(folder)
    return total
"""
    write_code("0", end=code)
    assert [reused(USES[use]) for _ in range(2)] == [0, 1]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("use", "search"),
    [
        ("model", "len(list(pkgutil.iter_modules(['saved'])))"),
        ("model", "os.access(f'saved/v{1}.py', os.F_OK)"),
        *((use, "Path(f'saved/v{1}.py').exists()") for use in USES),
    ],
)
def test_new_file_counts_without_being_opened(use, search):
    on_import = "VALUE = value()" if use == "import" else ""
    write_code("0", end=f"import pkgutil\ndef value(): return 1 + {search}\n{on_import}")
    for added, expected in (("saved/notes", 0), ("saved/other", 1), ("saved/v1.py", 0)):
        write(added, 1)
        assert reused(USES[use]) == expected


@pytest.mark.slow
def test_file_that_the_code_only_names_does_not_count():
    write_code("0", end="def value(): return len('notes.txt')")
    for value, expected in ((1, 0), (2, 1)):
        write("notes.txt", value)
        assert reused(USES["model"]) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [1, 2])
def test_option_of_the_built_model_counts(workers):
    layers = "torch.nn.LazyLinear(2), torch.nn.Dropout(os.stat('v1').st_size / 10)"
    write_code("0", end=f"def value(): return 1\ndef net(): return torch.nn.Sequential({layers})")
    said = []
    for value, expected in ((1, 0), (2, 2), (10, 0)):
        write("v1", value)
        assert reused({"model": "mine.py:net", "data": "mine.py:load"}, [0, 1], said.append, workers) == expected
    assert mentions("\n".join(said), "the model", "2 earlier runs")


@pytest.mark.exhaustive
def test_unseeded_model_is_kept_with_a_note():
    write_code("0", "numpy", "def value(): return numpy.random.default_rng().random()")
    said = []
    assert [reused(USES["model"], say=said.append) for _ in range(2)] == [0, 1]
    assert mentions(said[0], "model", "cannot be compared")


@pytest.mark.exhaustive
@pytest.mark.parametrize("clients", ["mine.py:sites", ["a.csv", "b.csv"]])
def test_files_of_clients_count(clients):
    write_code("0", end="def sites(): return [name + '.csv' for name in 'ab']")
    for scale, expected in ((1, 0), (1, 1), (3, 0)):
        for name in ("a.csv", "b.csv"):
            pd.DataFrame({"x": np.sin(scale * np.arange(40)), "label": np.arange(40) % 2}).to_csv(name, index=False)
        assert reused({"clients": clients, "target": "label"}) == expected


def circulant(nodes):
    return nx.circulant_graph(nodes, range(1, reach + 1))


def scheduled(nodes):
    graph = p2pfl.Topology.from_networkx(circulant(nodes))
    return p2pfl.Schedule("scheduled", nodes, 2, lambda round: graph)


@pytest.mark.slow
@pytest.mark.parametrize("topology", [circulant, scheduled, f"{__name__}:circulant"])
def test_topology_function_reads_the_current_global(topology, monkeypatch):
    for hops in (1, 2):
        monkeypatch.setitem(globals(), "reach", hops)
        run = p2pfl.simulate(data="quadratic:dim=2", peers=6, rounds=1, steps=1, topology=topology, mixing="lazy")
        assert len(run.edges) == 12 * hops
