"""Tests for simulations of the user's own clients: their rows, their names and their own test scores."""

import json

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

import p2pfl
from p2pfl.errors import DataError, RecipeError, TopologyError, UsageError
from tests.support.clients import PARTS, ROWS, SITES, TESTS, X, Y, trained_rows, write_site_files, write_sites_table
from tests.support.messages import mentions, naming

WHOLE = TensorDataset(X, Y)
OWNER = {row: name for name, rows in PARTS.items() for row in rows}
USED = sorted(OWNER)
TABLE = {"target": "outcome", "model": "logistic", "rounds": 1}


class Writers(Dataset):
    def __len__(self):
        return len(USED)

    def __getitem__(self, index):
        row = USED[index]
        return {"x": X[row], "digit": int(Y[row]), "writer_id": OWNER[row]}


def by_name(make):
    return {name: make(rows) for name, rows in PARTS.items()}


def linear():
    return nn.Linear(ROWS, 3)


def alone(**arguments):
    return p2pfl.simulate(model=linear, algorithm="alone", rounds=1, batch_size=4, **arguments)


FORMS = {
    "datasets": lambda: {"clients": by_name(lambda rows: TensorDataset(X[rows], Y[rows]))},
    "subsets": lambda: {"clients": by_name(lambda rows: Subset(WHOLE, rows))},
    "subsets of train": lambda: {"train": WHOLE, "clients": by_name(lambda rows: Subset(WHOLE, rows))},
    "loaders": lambda: {"clients": by_name(lambda rows: DataLoader(Subset(WHOLE, rows), 4, shuffle=True))},
    "tensors": lambda: {"clients": by_name(lambda rows: (X[rows], Y[rows]))},
    "arrays": lambda: {"clients": by_name(lambda rows: (X[rows].numpy(), Y[rows].numpy()))},
    "lists of samples": lambda: {"clients": by_name(lambda rows: [WHOLE[row] for row in rows])},
    "indices": lambda: {"train": (X, Y), "clients": PARTS},
    "sets": lambda: {"train": WHOLE, "clients": by_name(set)},
    "float indices": lambda: {"train": WHOLE, "clients": by_name(lambda rows: np.array(rows[::-1], dtype=float))},
    "masks": lambda: {
        "train": WHOLE,
        "clients": by_name(lambda rows: torch.isin(torch.arange(ROWS), torch.tensor(rows))),
    },
    "masks of numbers": lambda: {"train": WHOLE, "clients": by_name(lambda r: np.isin(range(ROWS), r).astype(int))},
    "objects": lambda: {"clients": [p2pfl.Client(name, Subset(WHOLE, rows)) for name, rows in PARTS.items()]},
    "function": lambda: {"train": WHOLE, "clients": lambda labels: PARTS if labels.tolist() == Y.tolist() else None},
    "function of the dataset": lambda: {"train": WHOLE, "clients": lambda train: by_name(lambda r: Subset(train, r))},
    "key": lambda: {"train": Writers(), "clients": "writer_id", "target": "digit"},
    "key in a frame": lambda: {
        "train": (pd.DataFrame(X[USED].numpy()).assign(site=[*map(OWNER.get, USED)]), Y[USED].numpy()),
        "clients": "site",
    },
    "key per sample": lambda: {"train": (X[USED], Y[USED]), "clients": np.array([*map(OWNER.get, USED)])},
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("engine", ["matrix", pytest.param("event", marks=pytest.mark.exhaustive)])
def test_every_peer_trains_on_exactly_its_rows(form, engine):
    assert trained_rows(alone(engine=engine, **FORMS[form]())) == PARTS


@pytest.mark.slow
def test_indices_of_a_built_in_split_repeat_its_run():
    settings = {"data": "digits", "model": "logistic", "rounds": 2, "steps": 2}
    built_in = p2pfl.simulate(**settings, peers=5, alpha=0.3)
    own = p2pfl.simulate(**settings, clients=built_in.problem.parts)
    assert own.peers == built_in.peers
    assert torch.equal(own.vectors, built_in.vectors)


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_assigned", [False, True])
def test_flower_partitions_are_matched_by_sample_index(is_assigned):
    partitioners = pytest.importorskip("flwr_datasets.partitioner")
    dataset = pytest.importorskip("datasets").Dataset.from_dict({"x": X.tolist(), "label": Y.tolist()})
    ours, theirs = (partitioners.DirichletPartitioner(4, "label", alpha=1, min_partition_size=2) for _ in range(2))
    theirs.dataset = dataset.add_column("row", range(ROWS))
    if is_assigned:
        ours.dataset = dataset
    run = alone(clients=ours, train=None if is_assigned else (X, Y))
    assert trained_rows(run) == {str(index): sorted(theirs.load_partition(index)["row"]) for index in range(4)}


@pytest.mark.exhaustive
def test_flower_natural_ids_name_the_clients_and_are_no_input():
    partitioner = pytest.importorskip("flwr_datasets.partitioner").NaturalIdPartitioner("writer_id")
    dataset = pytest.importorskip("datasets").Dataset.from_list(
        [{**each, "x": each["x"].tolist()} for each in Writers()]
    )
    assert trained_rows(alone(clients=partitioner, train=dataset, target="digit")) == PARTS


@pytest.mark.slow
@pytest.mark.parametrize("as_indices", [False, True])
def test_own_test_scores_are_those_of_the_returned_models(tmp_path, as_indices):
    x = X + torch.eye(3)[Y].repeat(1, ROWS // 3) * torch.linspace(-0.2, 0.3, ROWS)[:, None]
    select = (lambda rows: rows) if as_indices else (lambda rows: (x[rows], Y[rows]))
    clients = {name: (select(PARTS[name]), select(TESTS[name])) for name in PARTS}
    settings = {"model": linear, "rounds": 2, "lr": 1.0, "references": ["alone", "pooled"], "tune": 3}
    run = p2pfl.simulate(train=(x, Y) if as_indices else None, clients=clients, out=tmp_path, **settings)

    def scores(model, rows):
        with torch.no_grad():
            outputs = model(x[rows])
        accuracy, loss = (outputs.argmax(1) == Y[rows]).float().mean(), nn.functional.cross_entropy(outputs, Y[rows])
        return pytest.approx({"accuracy": float(accuracy), "loss": float(loss), "samples": len(rows)}, rel=1e-5)

    own = json.loads((tmp_path / "summary.json").read_text(encoding="utf-8"))["own_test"]
    last = pd.read_csv(tmp_path / "metrics.csv").query("round == 1").set_index("peer")
    for index, (name, rows) in enumerate(TESTS.items()):
        shared = linear()
        nn.utils.vector_to_parameters(run.vectors[index], shared.parameters())
        assert own["by_peer"][name] == scores(shared, rows)
        in_file = {"accuracy": last.own_test_accuracy[name], "loss": last.own_test_loss[name], "samples": len(rows)}
        assert in_file == scores(shared, rows)
        assert own["tuned"]["by_peer"][name] == scores(run.model(name), rows)
        pooled = run.references["pooled"]
        assert pooled.summary["own_test"]["by_peer"][name] == scores(pooled.model(), rows)
    assert own["alone"] == run.references["alone"].summary["own_test"]["accuracy"]
    assert len(run.problem.test) == 6  # without a common test set, all own test samples form it
    assert "on own data" in run._repr_html_()


NEGATED = (-X, Y)
HELD_OUT = {name: (PARTS[name], TESTS[name]) for name in PARTS}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clients", "source"),
    [
        ({name: (PARTS[name], Subset(WHOLE, TESTS[name])) for name in PARTS}, X),
        ({name: (PARTS[name], Subset(NEGATED, TESTS[name])) for name in PARTS}, -X),
        (HELD_OUT | {"west": [57, 58, 59]}, X),  # a partition of the whole training set
        (lambda labels: HELD_OUT, X),
        ({name: [Subset(WHOLE, rows) for rows in pair] for name, pair in HELD_OUT.items()}, X),
        (lambda labels, test_labels: HELD_OUT, -X),
        ({name: (range(ROWS), TESTS[name]) for name in PARTS}, -X),
    ],
)
def test_own_test_indices_select_from_the_intended_set(clients, source):
    run = alone(train=WHOLE, test=NEGATED, clients=clients)
    assert all(torch.equal(run.problem.own_tests[name].inputs, source[rows]) for name, rows in TESTS.items())
    assert torch.equal(run.problem.test.inputs, -X)


@pytest.mark.slow
def test_indices_beyond_the_test_set_select_from_the_training_set():
    run = alone(train=WHOLE, test=(-X[:9], Y[:9]), clients=HELD_OUT)
    assert torch.equal(run.problem.own_tests["east"].inputs, X[TESTS["east"]])


NUMBERED = {2: range(30), 0: range(30, 40), 3: range(40, 50), 1: range(50, 60)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "topology",
    [
        lambda sizes: nx.star_graph(np.argsort(-sizes).tolist()),
        lambda sizes: p2pfl.Topology.from_networkx(nx.star_graph(np.argsort(-sizes).tolist())),
        lambda vectors: nx.star_graph(3),
        lambda names: nx.star_graph(names),
        lambda sizes: nx.star_graph(["2", "0", "1", "3"]),
        nx.star_graph([2, 0, 1, 3]),
    ],
)
def test_numbered_clients_are_on_the_intended_nodes(topology):
    run = p2pfl.simulate(train=WHOLE, clients=NUMBERED, model=linear, topology=topology, rounds=1)
    assert str(run.edges["to"].mode()[0]) == "2"


@pytest.mark.slow
def test_nodes_that_could_be_names_or_positions_are_rejected_if_that_matters():
    alone(train=WHOLE, clients=NUMBERED, topology=lambda names: nx.complete_graph(4))
    with pytest.raises(TopologyError, match=naming("names", "positions", "relabel_nodes")):
        alone(train=WHOLE, clients=NUMBERED, topology=lambda names: nx.star_graph(3))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["test.csv", "other_Test.csv", "val.csv"])
def test_test_file_is_a_client_only_if_it_is_listed(tmp_path, name):
    folder = write_site_files(tmp_path / "sites")
    (folder / "dent.csv").rename(folder / name)
    with pytest.raises(DataError, match=naming(name, 'clients=["a.csv", "b.csv"]')):
        p2pfl.simulate(clients=folder, **TABLE)
    assert len(p2pfl.simulate(clients=[folder / "ashby.csv", folder / name], **TABLE).peers) == 2


@pytest.mark.slow
def test_client_that_is_too_small_for_batch_norm_is_named():
    settings = {"train": WHOLE, "clients": PARTS | {"tiny": [59]}, "buffers": "mix", "rounds": 1}
    with pytest.raises(DataError, match=naming("tiny", "BatchNorm")):
        p2pfl.simulate(model=nn.Sequential(linear(), nn.BatchNorm1d(3)), **settings)
    per_channel = nn.Sequential(nn.Unflatten(1, (2, 30)), nn.BatchNorm1d(2), nn.Flatten(), linear())
    assert "tiny" in p2pfl.simulate(model=per_channel, engine="event", **settings).peers


@pytest.mark.slow
def test_pairs_of_one_dimensional_inputs_are_not_indices():
    run = p2pfl.simulate(clients=[(torch.arange(9), Y[:9])] * 2, model="logistic", rounds=1)
    assert run.problem.examples(1).inputs.flatten().tolist() == [*range(9)]


@pytest.mark.slow
def test_test_frames_are_matched_by_column_name():
    frame = pd.DataFrame({"a": [1.0, 2], "b": [3.0, 4]})
    run = p2pfl.simulate(clients=[((frame, Y[:2]), (frame[["b", "a"]], Y[:2]))], model="logistic", rounds=1)
    assert run.problem.test.inputs.tolist() == frame.to_numpy().tolist()


@pytest.mark.slow
def test_positions_in_a_file_are_rejected(tmp_path):
    with pytest.raises(RecipeError, match=naming("shuffles", "column")):
        p2pfl.simulate(data=write_sites_table(tmp_path / "rows.csv"), clients=[[0, 1], [2, 3]], **TABLE)


@pytest.mark.slow
def test_common_test_set_is_kept_apart_from_own_tests():
    clients = [p2pfl.Client("a", (X[:9], Y[:9]), (X[9:12], Y[9:12])), p2pfl.Client("b", (X[12:20], Y[12:20]))]
    run = alone(clients=clients, test=(X[40:], Y[40:]))
    assert torch.equal(run.problem.test.inputs, X[40:])
    assert [*run.summary["own_test"]["by_peer"]] == ["a"]


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"clients": "Site"}, {"split": "column:name=site", "peers": 4}])
def test_client_column_is_not_an_input(tmp_path, setting):
    run = p2pfl.simulate(data=write_sites_table(tmp_path / "rows.csv", noise=True), **TABLE, **setting)
    assert [column["name"] for column in run.problem.data.preparation["columns"]] == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"clients": "site"}, {"split": "column:name=site", "seed": 2}, {}])
def test_sites_are_on_the_nodes_of_their_names(tmp_path, setting):
    (tmp_path / "links.csv").write_text("Corfe,dent\nCorfe,ashby\nCorfe,brill\n")
    (tmp_path / "latency.csv").write_text("from,to,latency_s\ncorfe,dent,5\n*,*,0\n")
    files = write_site_files(tmp_path / "sites")
    own_files = {"clients": {name: files / f"{name}.csv" for name in reversed(SITES)}}
    data = {"data": write_sites_table(tmp_path / "rows.csv"), **setting} if setting else own_files
    links = {"topology": tmp_path / "links.csv", "latency": tmp_path / "latency.csv"}
    run = p2pfl.simulate(**data, **links, **TABLE, min_deadline_s=60, out=tmp_path / "run")
    assert run.partition.groupby("peer")["count"].sum().idxmax() == run.edges["to"].mode()[0] == "corfe"
    times = run.metrics.set_index("peer")["simulated_time_s"]
    assert times["dent"] > 5 > times["ashby"]
    assert p2pfl.load_run(tmp_path / "run").peers == (*SITES, "mean")


@pytest.mark.slow
def test_unnamed_column_split_says_which_peer_has_which_site(tmp_path):
    said = []
    table = write_sites_table(tmp_path / "rows.csv")
    run = p2pfl.simulate(data=table, split="column:name=site", peers=4, **TABLE, say=said.append)
    assert any(mentions(text, f"{run.problem.counts.argmax()} has corfe", "--clients site") for text in said)


@pytest.mark.parametrize("nodes", [["north", "east", "sauth"], ["a", "b", "sauth"]])
def test_graph_with_other_names_is_rejected(nodes):
    with pytest.raises(TopologyError, match=naming("sauth", "south")):
        p2pfl.simulate(train=WHOLE, clients=PARTS, model=linear, topology=nx.path_graph(nodes))


@pytest.mark.slow
def test_files_keep_their_rows_and_share_one_encoding(tmp_path):
    folder = write_site_files(tmp_path / "sites", noise=True)  # each site has one class
    brill = pd.read_csv(folder / "brill.csv")
    brill[["outcome", "b", "a"]].rename(columns=str.upper).to_csv(folder / "brill.csv", index=False, sep=";")
    run = p2pfl.simulate(clients=folder, **TABLE, out=tmp_path / "run")
    assert (run.peers, run.problem.data.labels) == ((*SITES,), ("no", "yes"))
    raw = [p2pfl.load_data(folder / f"{site}.csv", target="outcome", one_class=True).train.rows.frame for site in SITES]
    values = np.concatenate([frame.rename(columns=str.lower)[["a", "b"]] for frame in raw])
    encoded = torch.cat([run.problem.examples(peer).inputs for peer in range(4)])
    assert encoded.numpy() == pytest.approx((values - values.mean(0)) / values.std(0), abs=1e-5)
    assert [run.problem.examples(peer).targets.unique().tolist() for peer in range(4)] == [[1], [1], [0], [0]]
    assert p2pfl.simulate(out=tmp_path / "run", resume=True, rounds=2).summary["rounds"] == 2


@pytest.mark.slow
def test_image_folders_are_clients(tmp_path):
    for site, (label, shade) in {"a": ("cat", 0), "b": ("dog", 255)}.items():
        for name in (label, "fox"):
            (tmp_path / site / name).mkdir(parents=True)
            for index in range(6):
                Image.new("L", (8, 8), shade if name == label else 100 + index).save(
                    tmp_path / site / name / f"{index}.png"
                )
    run = p2pfl.simulate(clients=tmp_path, model="logistic", rounds=1)
    labels = run.partition.query("count > 0").groupby("peer")["label"].agg(list).to_dict()
    assert labels == {"a": ["cat", "fox"], "b": ["dog", "fox"]}


@pytest.mark.slow
def test_keys_of_arrays_texts_and_built_in_data(tmp_path):
    np.savez(tmp_path / "rows.npz", x=X.numpy(), y=Y.numpy(), writer_id=np.arange(ROWS) // 20)
    rows = trained_rows(alone(data=str(tmp_path / "rows.npz"), clients="writer_id"))
    assert {name: {row // 20 for row in each} for name, each in rows.items()} == {"0": {0}, "1": {1}, "2": {2}}
    lines = [f"good day number {index},{index % 2},{'ann' if index < 20 else 'bo'}" for index in range(40)]
    (tmp_path / "notes.csv").write_text("\n".join(["note,kind,author", *lines]))
    texts = p2pfl.simulate(data=f"{tmp_path}/notes.csv:text=note", target="kind", clients="author", rounds=1, steps=1)
    assert texts.peers == ("ann", "bo")
    heart = p2pfl.simulate(data="heart", clients="owner", model="logistic", rounds=1)
    assert {*heart.summary["own_test"]["by_peer"]} == {*p2pfl.load_data("heart").holders}


@pytest.mark.slow
def test_names_cannot_leave_the_models_folder(tmp_path):
    alone(train=WHOLE, clients={"../up": [0, 1], "a:\x1bb": [2, 3]}, out=tmp_path)
    assert p2pfl.load_run(tmp_path).peers == ("../up", "a:b", "mean")
    assert not [*tmp_path.glob("*.safetensors")]


@pytest.mark.slow
def test_resume_rejects_other_indices(tmp_path):
    alone(train=WHOLE, clients=PARTS, out=tmp_path)
    with pytest.raises(RecipeError, match=naming("clients", "changed")):
        p2pfl.simulate(model=linear, train=WHOLE, clients=PARTS | {"north": [1]}, out=tmp_path, resume=True, rounds=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "kind", "facts"),
    [
        ({"train": WHOLE, "clients": {"a": [0, 60]}}, DataError, ("client a", "60")),
        ({"train": WHOLE, "clients": {"a": [0, -1]}}, DataError, ("client a", "-1")),
        ({"train": WHOLE, "clients": {"a": [0], "b": []}}, DataError, ("client b", "no training samples")),
        ({"train": WHOLE, "clients": {"a": ([0, 1], [1])}}, DataError, ("sample 1", "test sample")),
        ({"train": WHOLE, "test": NEGATED, "clients": HELD_OUT}, DataError, ("Subset(train", "Subset(test")),
        ({"data": "digits", "clients": HELD_OUT}, DataError, ("lambda labels:", "test_labels")),
        (
            {"train": WHOLE, "test": NEGATED, "clients": [([0], Subset(each, [1])) for each in (WHOLE, NEGATED)]},
            DataError,
            ("both train and test",),
        ),
        ({"train": WHOLE, "clients": {"mean": [0]}}, DataError, ("'mean'",)),
        ({"train": WHOLE, "clients": PARTS, "peers": 5}, RecipeError, ("3 clients", "5 peers")),
        ({"train": WHOLE, "clients": PARTS, "alpha": 0.1}, RecipeError, ("clients", "alpha")),
        ({"train": WHOLE, "clients": PARTS, "fold": "1/2"}, RecipeError, ("fold",)),
        ({"train": WHOLE, "clients": lambda dataset: PARTS}, RecipeError, ("'dataset'", "labels", "train")),
        ({"train": WHOLE, "clients": "writer"}, DataError, ("'writer'",)),
        ({"train": WHOLE, "clients": [(X, Y)]}, RecipeError, ("unused",)),
        ({"train": WHOLE, "clients": [0, 0, 1]}, DataError, ("3 entries", "60")),
        ({"train": WHOLE, "split": PARTS}, UsageError, ("clients=",)),
        ({"train": [WHOLE, WHOLE]}, DataError, ("clients=",)),
        ({"clients": [{"train": WHOLE, "val": WHOLE}]}, DataError, ("'val'", "'test'")),
        ({"clients": WHOLE}, DataError, ("single TensorDataset",)),
        ({"clients": {"a": (X, Y), "b": (X[:, :5], Y)}}, DataError, ("[5] at client b",)),
        ({"clients": {"a": (X, Y[:5])}}, DataError, ("client a", "5 targets")),
    ],
)
def test_invalid_clients_are_rejected_with_the_cause(arguments, kind, facts):
    with pytest.raises(kind, match=naming(*facts)):
        alone(**arguments)


@pytest.mark.slow
def test_boolean_masks_select_from_two_samples():
    train = (X[:2], torch.tensor([0, 2]))
    by_mask = alone(train=train, test=(X, Y), clients={"a": [False, True], "b": [True, False]})
    by_index = alone(train=train, test=(X, Y), clients={"a": [1], "b": [0]})
    assert by_mask.rounds["train_loss"].tolist() == by_index.rounds["train_loss"].tolist()
