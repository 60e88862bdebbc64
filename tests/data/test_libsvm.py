"""Tests LIBSVM files, from their lines to the optimum of logistic regression."""

import bz2
import gzip
import json
import lzma
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.data.clients.files import find_clients, with_test_file
from p2pfl.data.libsvm.files import find_libsvm_file
from p2pfl.data.schema.compare import compare_datasets
from p2pfl.data.schema.convert import convert_to_schema
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema
from p2pfl.data.schema.public_schema import with_public_schema
from p2pfl.data.schema.saved_schema import schema_differences
from p2pfl.data.schema.schema import decode_agreed_schema, encode_schema, have_same_meaning
from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError, ModelError, RecipeError
from p2pfl.learning.models.named import default_model_for
from p2pfl.learning.training.peer_data import PeerData
from p2pfl.recipe.relative_paths import resolve_relative_paths
from p2pfl.recipe.toml import read_sweep
from tests.support.commands import run_command
from tests.support.messages import mentions, naming
from tests.support.scikit_learn import logistic_regression
from tests.support.standard_files import write_libsvm

TRAIN = "-1 \n+1 1:0.5 3:2 \n-1 2:-1e-1 4:1 \n1 3:7 \n"  # as in w8a, a sample may have no features
INPUTS = [[0, 0, 0, 0], [0.5, 0, 2, 0], [0, -0.1, 0, 1], [0, 0, 7, 0]]
TEST = "+1 2:3 \n"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("a9a", TRAIN)
    write("a9a.t", TEST)


def write(name, text):
    Path(name).write_bytes(text.encode())


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a9a", TRAIN.encode()),
        ("a9a.txt", TRAIN.encode()),
        ("a9a.dat", TRAIN.encode()),
        ("heart", TRAIN.encode()),  # also the name of a bundled dataset
        ("a9a.bz2", bz2.compress(TRAIN.encode())),
        ("a9a.gz", gzip.compress(TRAIN.encode())),
        ("a9a.xz", lzma.compress(TRAIN.encode())),
        ("windows", TRAIN.replace("\n", "\r\n").encode("utf-8-sig")),
        ("ranked", ("# a comment\n\n" + TRAIN.replace("+1 ", "+1\tqid:3 ").replace("2 \n", "2 # why\n")).encode()),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_file_is_recognized_by_its_content(name, content):
    Path(name).write_bytes(content)
    data = load_data(f"{name}:test=a9a.t")
    np.testing.assert_allclose(data.train.inputs, INPUTS)
    assert data.test.inputs.tolist() == [[0, 3, 0, 0]]
    assert (data.labels, data.train.targets.tolist(), data.test.targets.tolist()) == (("-1", "1"), [0, 1, 0, 1], [1])
    np.testing.assert_allclose(load_data(name, whole=True).test.inputs, INPUTS)
    assert default_model_for(name, "mlp") == "mlp"


@pytest.mark.parametrize("text", ["1 12:30 lunch\n", "1 2 3\n4 5 6\n", "day time\n1 12:30\n", "1 12:30:05\n", ""])
def test_other_text_is_not_a_libsvm_file(text):
    write("notes.txt", text)
    assert find_libsvm_file("notes.txt") is None


@pytest.mark.parametrize(
    ("test", "options", "first_row"),
    [
        ("1 6:3\n", "", [0.5, 0, 2, 0, 0, 0]),
        ("1 0:3\n", "", [0, 0.5, 0, 2, 0]),
        (TEST, ",features=5", [0.5, 0, 2, 0, 0]),
        (TEST, ",features=0-5", [0, 0.5, 0, 2, 0, 0]),
    ],
)
def test_both_files_and_the_option_decide_the_features(test, options, first_row):
    write("a9a.t", test)
    assert load_data(f"a9a:test=a9a.t{options}").train.inputs[1].tolist() == first_row


def test_labels_are_classes_in_numeric_order_unless_they_are_quantities():
    write("years", "10 1:1\n9 1:2\n2.0 1:3\n")
    write("prices", "10 1:1\n9.5 1:2\n")
    assert load_data("years", whole=True).labels == ("2", "9", "10")
    assert load_data("years", whole=True, task="regression").test.targets.tolist() == [[10], [9], [2]]
    assert load_data("prices", whole=True).test.targets.tolist() == [[10], [9.5]]


def test_held_out_samples_do_not_depend_on_the_other_samples():
    lines = [f"{number % 2} 1:{number}\n" for number in range(1, 201)]
    write("few", "".join(lines))
    write("more", "".join([*reversed(lines), "1 1:999 9:1\n"]))
    few, more = ({*load_data(name).test.inputs[:, 0].tolist()} - {999} for name in ("few", "more"))
    assert few == more
    assert 25 < len(few) < 55
    assert few.isdisjoint(load_data("few").train.inputs[:, 0].tolist())


def test_notes_name_an_unused_test_file_and_doubtful_labels():
    write("a9a", TRAIN * 2)
    assert mentions(load_data("a9a").notes[0], "a9a:test=a9a.t")
    assert load_data("a9a:test=a9a.t").notes == ()
    write("a9a.t", "0 1:1\n")
    assert mentions(load_data("a9a:test=a9a.t").notes[0], "a9a.t", "lacks: 0")
    write("years", "".join(f"{year} 1:1\n" for year in range(1990, 2020)))
    assert mentions(load_data("years").notes[0], "30 classes", "--task regression")


@pytest.mark.parametrize(
    ("content", "options", "facts"),
    [
        (b"1 1:1\n\n1 3:1 2:1\n", "", ("bad", "line 3", "ascending")),
        (b"1 1:1\n1 2:", "", ("line 2",)),
        (b"1,2 1:1\n", "", ("line 1", "comma", "one label")),
        (b"1 1:1\n1 99999999999:1\n", "", ("line 2",)),
        (b"1 1:1\n" * 2000 + b"1 2000000000:1\n", "", ("2,000,000,000 features", "memory")),
        (b"1 1:1\n1 1:nan\n", ":test=a9a.t", ("NaN",)),
        (gzip.compress(TRAIN.encode() * 9000)[:-9], "", ("bad", "download")),
        (b"1 0:1 5:1\n", ":features=9", ("features=0-9",)),
        (b"1 5:1\n", ":features=4", ("features=5",)),
        (b"1 1:1\n", ":features=all", ("features=123",)),
        (b"1 1:1\n", ":tests=a9a.t", ("'tests'", "test=FILE")),
        (b"1 1:1\n", ":test=absent.t", ("absent.t",)),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
def test_invalid_file_or_option_is_rejected_with_fix(content, options, facts):
    Path("bad").write_bytes(content)
    with pytest.raises(DataError, match=naming(*facts)):
        load_data(f"bad{options}")


def test_private_training_needs_declared_features_and_task():
    for data in (load_data("a9a:test=a9a.t", task="classification"), load_data("a9a:test=a9a.t,features=4")):
        with pytest.raises(RecipeError, match=naming("features=123", "--task")):
            with_public_schema(data, ["-1", "1"])
    declared = load_data("a9a:test=a9a.t,features=4", task="classification")
    assert with_public_schema(declared, ["-1", "1"]).data.train.targets.tolist() == [0, 1, 0, 1]


def test_recipe_finds_both_files_in_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path.parent)
    resolved = resolve_relative_paths(Path(tmp_path.name), {"data": "a9a:test=a9a.t"}, prefer_folder=True)
    assert resolved["data"] == f"{tmp_path.name}/a9a:test={tmp_path.name}/a9a.t"


@pytest.mark.slow
def test_new_project_finds_both_files_from_its_own_folder(monkeypatch, capsys):
    assert run_command(monkeypatch, capsys, "recipe", "new", "project/", "--data", "a9a:test=a9a.t")[0] == 0
    monkeypatch.chdir("project")
    assert load_data(read_sweep(Path("recipe.toml")).base["data"]).test.inputs.tolist() == [[0, 3, 0, 0]]


@pytest.mark.slow
@pytest.mark.parametrize("has_bias", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_peers_reach_the_optimum_of_scikit_learn(has_bias):
    from sklearn.datasets import load_svmlight_file

    write_libsvm("a9a", samples=120, features=6)
    write_libsvm("a9a.t", samples=40, features=5)
    inputs, labels = load_svmlight_file("a9a")
    inputs = np.c_[inputs.toarray(), np.ones(120)] if has_bias else inputs.toarray()  # p2pfl also penalizes the bias
    decay = 0.1
    solver = logistic_regression(120 * decay, fit_intercept=False, solver="newton-cholesky", tol=1e-14)
    optimum = solver.fit(inputs, labels).coef_[0]
    lowest = np.logaddexp(0, -labels * (inputs @ optimum)).mean() + decay / 2 * optimum @ optimum

    problem = {"data": "a9a:test=a9a.t", "model": f"logistic:binary=true,bias={has_bias}", "dtype": "float64"}
    training = {"optimizer": f"sgd:weight_decay={decay}", "steps": 1, "batch_size": 30, "lr": 1.0, "rounds": 200}
    run = p2pfl.simulate(problem | training, peers=4, topology="ring", algorithm="exact-diffusion", evaluate_every=200)
    assert run.summary["lowest"] == pytest.approx(lowest, abs=1e-12)
    for peer in range(4):
        weights = [value for tensor in run.model(peer).parameters() for value in tensor.flatten().tolist()]
        np.testing.assert_allclose(weights, optimum, rtol=0, atol=1e-8)


def test_binary_model_rejects_other_numbers_of_classes():
    with pytest.raises(ModelError, match=naming("binary=true", 3)):
        p2pfl.build_model("logistic:binary=true", (4,), 3)


@pytest.mark.slow
def test_clients_get_the_features_of_all_their_files():
    Path("sites").mkdir()
    write("sites/a", "+1 1:1\n-1 2:1\n")
    write("sites/a_test", "+1 3:1\n")
    write("sites/b", "+1 0:1\n-1 1:1\n")
    write("sites/b_test", "-1 1:1\n")
    settings = {"model": "logistic:binary=true,bias=false", "rounds": 1, "lr": 8.0, "topology": "complete"}
    run = p2pfl.simulate(settings, clients="sites")
    inputs, signs = np.eye(4)[[1, 2, 0, 1]], np.array([1, -1, 1, -1])
    start = p2pfl.build_model(settings["model"], (4,), 2)[1].weight.detach().numpy()[0]
    gradient = (-signs / (1 + np.exp(signs * (inputs @ start)))) @ inputs / 4
    np.testing.assert_allclose(run.model(0)[1].weight.detach()[0], start - 8 * gradient, atol=1e-5)


@pytest.mark.system
@pytest.mark.parametrize(
    ("other", "signs"),
    [
        pytest.param("+1 1:1\n-1 2:1\n", {1: 1, 2: -1, 3: 1}, id="fewer features"),
        pytest.param("-1 0:1\n+1 1:1\n-1 2:1\n", {0: -1, 1: 1, 2: -1, 3: 1}, id="as many, but from 0"),
    ],
)
def test_live_peers_learn_the_features_of_all_their_files(other, signs):
    write("a", "+1 1:1\n-1 2:1\n+1 3:1\n" * 10)
    write("b", other * 10)
    network = p2pfl.LocalNetwork(rounds=3, lr=4.0)
    for name in "ab":
        network.add(name, "logistic:binary=true,bias=false", f"{name}:test={name}")
    for result in network.run().values():
        assert result.model[1].weight[0].sign().tolist() == list(signs.values())


def test_peer_that_joins_later_gets_the_features_of_the_network():
    write("late", "+1 0:5 1:1\n-1 2:1\n")
    reports = (("a", encode_schema(build_peer_schema(load_data("a9a:test=a9a")))),)
    converted = convert_to_schema(load_data("late:test=late"), decode_agreed_schema(merge_schemas(reports).common))
    assert converted.data.train.inputs.tolist() == [[1, 0, 0, 0], [0, 1, 0, 0]]
    assert any(mentions(note, "1 to 4", "ignored") for note in converted.notes)


def test_peer_with_arrays_keeps_the_schema_that_earlier_releases_compute():
    np.savez("arrays.npz", x=np.eye(4)[[0, 1] * 10], y=[0, 1] * 10)
    write("own", "0 1:1\n1 4:1\n" * 10)
    reports = tuple((name, encode_schema(build_peer_schema(load_data(name)))) for name in ("own", "arrays.npz"))
    agreement = merge_schemas(reports)
    assert json.loads(agreement.common).keys() == {"kind", "task", "labels", "shape"}
    assert not agreement.is_merged
    write("zero", "0 0:1\n1 3:1\n" * 10)
    _, warnings = compare_datasets({name: load_data(name) for name in ("own", "arrays.npz", "zero")})
    assert [mentions(warning, "position", "features=0-4") for warning in warnings] == [True]


@pytest.mark.parametrize(
    ("first", "resuming"),
    [(("long", "arrays.npz"), ("long",)), (("long", "short"), ("long", "short", "arrays.npz"))],
    ids=["arrays have left", "arrays joined late"],
)
def test_resumed_peers_keep_their_schema_whoever_else_resumes(first, resuming):
    np.savez("arrays.npz", x=np.eye(4)[[0, 1] * 10], y=[0, 1] * 10)
    write("long", "0 1:1\n1 4:1\n" * 10)
    write("short", "0 1:1\n1 3:1\n" * 10)

    def agree(names, saved):
        peers = [PeerData(name) for name in names]
        for peer in peers:
            peer.apply_schema(saved, decided=bool(saved))
        return merge_schemas(tuple((peer.name, peer.local_schema.encode((), ())) for peer in peers)).common

    saved = agree(first, b"")
    assert agree(resuming, saved) == saved
    with_new_members = agree(resuming, b"")
    assert with_new_members != saved
    assert have_same_meaning(*map(decode_agreed_schema, (saved, with_new_members)))


def test_initial_model_with_shifted_features_does_not_fit():
    write("zero", "-1 0:1\n+1 3:1\n")
    trained, own = (load_data(f"{name}:test={name}") for name in ("zero", "a9a"))
    assert schema_differences(own, own, exact=True) == []
    assert [mentions(text, "lowest index") for text in schema_differences(trained, own, exact=True)] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("test", ["+1 1:1\n-1 2:1\n", "+1 0:5 1:1\n-1 2:1 9:5\n"])
def test_saved_model_is_evaluated_on_its_own_features(test, monkeypatch, capsys):
    write("a9a", "+1 1:1\n-1 2:1\n-1 3:1\n" * 4)
    p2pfl.simulate(data="a9a:test=a9a", model="logistic", peers=2, rounds=9, lr=2.0, out="run")
    write("new", test)
    capsys.readouterr()
    status, output, _ = run_command(monkeypatch, capsys, "evaluate", "run", "--data", "new", "--json")
    assert (status, json.loads(output)["accuracy"]) == (0, 1)


@pytest.mark.parametrize(
    ("files", "clients"),
    [
        (["a", "a.t", "b"], [("a", "a", "a.t"), ("b", "b", None)]),
        (["a.bz2", "a.t.bz2", "b.xz"], [("a", "a.bz2", "a.t.bz2"), ("b", "b.xz", None)]),
        (["a9a.00", "a9a.01", "a9a.01.t"], [("a9a.00", "a9a.00", None), ("a9a.01", "a9a.01", "a9a.01.t")]),
    ],
)
def test_folder_of_clients_may_use_the_usual_file_names(files, clients):
    Path("sites").mkdir()
    for name in files:
        write(f"sites/{name}", TRAIN)
    found = find_clients(["sites"])
    assert [(each.name, each.train.name, each.test and each.test.name) for each in found] == clients


@pytest.mark.parametrize(
    ("other", "is_shifted"), [("+1 0:1 3:1\n", True), ("+1 0:1 4:1\n", False), ("+1 1:1 3:1\n", False)]
)
def test_files_that_count_from_0_and_from_1_are_reported(other, is_shifted):
    write("other", other)
    joined = with_test_file(*(load_data(name, whole=True) for name in ("a9a", "other")))
    for data in (load_data("a9a:test=other"), load_data("other:test=a9a"), joined):
        assert sum(mentions(note, "0 to 3", "1 to 4") for note in data.notes) == is_shifted
    write("other", other + "-1 1:1\n")
    _, warnings = compare_datasets({name: load_data(f"{name}:test={name}") for name in ("a9a", "other")})
    assert any(mentions(warning, "0 to 3", "1 to 4") for warning in warnings) == is_shifted


def test_describe_names_the_format(monkeypatch, capsys):
    status, _, error = run_command(monkeypatch, capsys, "describe", "a9a")
    assert status == 2
    assert mentions(error, "a9a", "LIBSVM")
