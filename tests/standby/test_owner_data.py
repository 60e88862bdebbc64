"""Tests the guards around the data and the disk of a standby machine's owner."""

import asyncio

import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.budget.log import open_release_log
from p2pfl.errors import UsageError
from p2pfl.events import Told
from p2pfl.grid.node.node import default_scientist_name
from p2pfl.page.runs.folder_feed import load_snapshot
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.standby.builders import OwnDataBuilder
from p2pfl.standby.data_checks import check_builtin_data, check_own_data, refuse_protected_files
from p2pfl.standby.data_digest import observe_own_data
from p2pfl.standby.data_watch import DataState, DataWatch, stamp_paths
from p2pfl.standby.record import ResultEntry
from p2pfl.standby.rounded_scores import round_entry
from p2pfl.standby.stored_runs import folder_bytes
from p2pfl.standby.terms import Terms
from p2pfl.storage.keys.identities import load_or_create_identity
from tests.support.commands import run_command
from tests.support.messages import mentions
from tests.support.standby import NETWORK

_READ = "table = pd.read_csv({file!r})\n"
_SCALING_CODE = """
import pandas as pd

{on_import}
def load():
    {on_call}
    x = table[["x", "z"]].to_numpy("float32")
    x, y = (x - x.mean(0)) / x.std(0), (table.y == "sick").to_numpy("int64")
    return (x[40:], y[40:]), (x[:40], y[:40])
"""


def _write_table(file, rows=200, classes=("healthy", "sick"), seed=0):
    x, z = np.random.default_rng(seed).normal(size=(2, rows))
    labels = np.array(classes)[pd.qcut(x, len(classes), labels=False)]
    pd.DataFrame({"x": x, "z": z, "y": labels}).to_csv(file, index=False)
    return file


def _add_owner(lab, name, accepted=(), **table):
    file = _write_table(lab.folder / f"{name}.csv", seed=len(lab.machines), **table)
    submitters = frozenset({load_or_create_identity(NETWORK, default_scientist_name()).peer})
    lab.add(name, data=str(file), read_settings={"target": "y"}, classes=accepted, submitters=submitters)


def _terms(data, **read_settings):
    return Terms(folder="", data=str(data), read_settings=read_settings, max_hours=1, max_bytes=1)


@pytest.fixture
def protect(monkeypatch, capsys):
    def protect(data, protection="privacy budget"):
        if protection == "policy":
            arguments = ("dataset", "add", "rows", data, "--target", "y")
        else:
            arguments = ("privacy", "limit", data, "--epsilon", "4")
        assert run_command(monkeypatch, capsys, *arguments)[0] == 0

    return protect


@pytest.mark.exhaustive
def test_machines_lower_an_unset_rate_and_report_a_stated_one_that_diverges(lab):
    submitters = frozenset({load_or_create_identity(NETWORK, default_scientist_name()).peer})
    for seed, name in enumerate("ab"):
        draw = np.random.default_rng(seed)
        rows = pd.DataFrame(draw.normal(size=(300, 1)) + 0.2 * draw.normal(size=(300, 31))).add_prefix("s")
        rows.to_csv(lab.folder / f"{name}.csv", index=False)
        lab.add(name, data=str(lab.folder / f"{name}.csv"), read_settings={"target": "s0"}, submitters=submitters)
    [row] = lab.sweep(peers=2, data=None, steps=5).to_dict("records")
    simulated = p2pfl.simulate(data=lab.folder / "a.csv", target="s0", peers=2, rounds=1)
    assert p2pfl.load_run(row["folder"]).recipe.lr == simulated.recipe.lr
    assert row["loss_mean"] < 0.2
    [error] = lab.sweep(peers=2, data=None, steps=5, lr=0.1)["error"]
    assert "diverged" in error


@pytest.mark.slow
def test_submitter_receives_only_rounded_test_scores_and_the_owner_sees_the_settings(lab):
    _add_owner(lab, "a", rows=400)
    _add_owner(lab, "b", rows=150)
    settings = {"steps": 1, "rounds": 30, "batch_size": 17, "lr": 0.75, "validation": 0.01}
    [row] = lab.sweep(peers=2, data=None, **settings).to_dict("records")
    assert row["accuracy_worst"] > 0.8
    received = "".join(file.read_text() for file in (lab.folder / "live").rglob("*") if file.is_file())
    assert "healthy" not in received
    assert "a.csv" not in received
    assert "drop_last = true" in received
    assert "versus_trivial" not in received
    assert observe_own_data(_terms(lab.folder / "a.csv", target="y"))[1].digest not in received

    [folder] = lab.runs_of("a")
    exact = pd.read_csv(folder / "metrics.csv")
    returned = p2pfl.load_run(row["folder"]).metrics.query("peer == 'a'").dropna(axis=1, how="all")
    for column in ("train_loss", "neighbor_distance", "validation_loss"):
        assert (column in exact, column in returned) == (True, False)
    assert returned["test_loss"].tolist() == [float(f"{loss:.2g}") for loss in exact["test_loss"]]
    np.testing.assert_allclose(returned["test_accuracy"], exact["test_accuracy"], atol=0.0251)
    assert set(returned["test_accuracy"]) <= {step / 20 for step in range(21)}  # about 80 test samples

    terminal = next(event.text for event in lab.owner_events if isinstance(event, Told))
    log = next(entry.columns for entry in open_release_log().entries if entry.what == "scores")
    for text in (terminal, log, str(load_snapshot(folder))):
        assert [key for key, value in settings.items() if f"{key} {value}" not in text] == [], text[:1000]


@pytest.mark.slow
def test_only_runs_of_changed_data_are_repeated(lab):
    _add_owner(lab, "a")
    file = lab.folder / "a.csv"
    correct = file.read_text()
    table = pd.read_csv(file)
    table.assign(y=np.random.default_rng(0).permutation(table["y"])).to_csv(file, index=False)
    settings = {"peers": 1, "data": None, "steps": 20, "lr": 1.0}
    [scrambled] = lab.sweep(**settings)["accuracy_mean"]
    file.write_text(correct)
    [corrected] = lab.sweep(**settings)["accuracy_mean"]
    assert scrambled < 0.7 < 0.85 < corrected
    assert any(mentions(line, "data of a", "1 earlier run") for line in lab.lines)
    file.write_text(correct.replace("\n", "\r\n"))
    assert lab.sweep(**settings)["accuracy_mean"].tolist() == [corrected]
    assert pd.read_csv(lab.folder / "live/results.csv")["accuracy_mean"].tolist() == [corrected]
    assert len(lab.runs_of("a")) == 2


@pytest.mark.exhaustive
def test_results_never_mix_the_data_from_before_and_after_a_change(lab):
    def change_once(step):
        if step.done == 1:
            _write_table(lab.folder / "a.csv", seed=7)

    _add_owner(lab, "a")
    assert lab.sweep({"seed": [0, 1]}, peers=1, data=None, progress=change_once)["seed"].tolist() == [1]
    assert lab.sweep({"seed": [0, 1]}, peers=1, data=None)["seed"].tolist() == [0, 1]
    assert len(lab.runs_of("a")) == 3


@pytest.mark.exhaustive
def test_collected_run_of_earlier_data_is_repeated(lab):
    _add_owner(lab, "a")
    [folder] = lab.sweep(peers=1, data=None)["folder"]
    (lab.folder / folder / "summary.json").unlink()
    (lab.folder / folder / "attempt.txt").write_text(lab.runs_of("a")[0].name[-26:])
    _write_table(lab.folder / "a.csv", seed=7)
    assert lab.sweep(peers=1, data=None)["error"].isna().all()
    assert len(lab.runs_of("a")) == 2


def test_fingerprint_depends_on_the_secret_and_follows_the_file(tmp_path):
    file = tmp_path / "folder" / "rows"
    file.parent.mkdir()

    def read():
        if not file.read_text():
            raise UsageError("the file is empty")
        return DataState(file.read_text().strip(), stamp_paths([str(file.parent)]))

    def fingerprint(text, secret=b"key"):
        file.write_text(text)
        return asyncio.run(watch.fingerprint(secret))

    file.write_text("1")
    watch = DataWatch(read(), read)
    first = fingerprint("1")
    assert len({first, fingerprint("1", b"other key"), fingerprint("22")}) == 3
    assert (fingerprint(""), fingerprint("1  ")) == ("", first)


@pytest.mark.slow
@pytest.mark.parametrize("when", ["on_call", "on_import"])
def test_files_of_a_data_function_are_watched(tmp_path, when):
    table, code = _write_table(tmp_path / "rows.csv"), tmp_path / "data.py"
    code.write_text(_SCALING_CODE.format(**{"on_call": "", "on_import": "", when: _READ.format(file=str(table))}))
    _, state = observe_own_data(_terms(f"{code}:load"))
    assert state.digest
    assert state.stamps.keys() >= {str(table), str(code)}
    assert stamp_paths(state.stamps) == state.stamps


@pytest.mark.parametrize(
    ("test_samples", "scores"),
    [
        (9, {}),
        (10, {"accuracy": 0.8, "mae": 1200.0}),
        (40, {"accuracy": 0.85, "mae": 1200.0}),
        (200, {"accuracy": 0.84, "mae": 1200.0}),
        (5000, {"accuracy": 0.837, "mae": 1200.0}),
    ],
)
def test_step_of_an_accuracy_covers_two_samples(test_samples, scores):
    totals = dict.fromkeys(("rounds", "model_round", "wall_s", "bytes_sent", "bytes_received", "control_bytes_sent"), 1)
    exact = {"accuracy": 0.83712, "mae": 1234.5, "validation_loss": 0.5}
    entry = ResultEntry(seat=0, end="completed", model_kind="own", scores=exact, epsilon=None, **totals)
    assert round_entry(entry, test_samples).scores == scores


@pytest.mark.slow
@pytest.mark.parametrize("is_declared", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_other_machine_adds_no_class_that_the_owner_has_not_declared(lab, is_declared):
    _add_owner(lab, "a", ("healthy", "other", "sick") if is_declared else ())
    _add_owner(lab, "b", classes=("healthy", "sick", "other"))
    [error] = lab.sweep(peers=2, data=None)["error"]
    models = list((lab.folder / "a").rglob("*.safetensors"))
    if is_declared:
        assert sorted(p2pfl.load_model(models[0]).classes_) == ["healthy", "other", "sick"]
    else:
        assert error.startswith("a: another machine has a class")
        assert (models, len(lab.runs_of("a"))) == ([], 1)


@pytest.mark.slow
def test_builtin_name_never_means_a_file_of_the_owner(lab, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("heart", "trial"):
        (tmp_path / name).write_text("".join(f"{7 + row % 2} 1:{row} 2:{row % 7}\n" for row in range(60)))
    lab.add("a")
    results = lab.sweep({"data": ["heart", "heart:test=trial"]}, peers=1, data=None)
    assert results["error"].notna().tolist() == [False, True]
    [partition] = (tmp_path / "live").rglob("partition.csv")
    assert pd.read_csv(partition)["label"].tolist() == ["no", "yes"]


@pytest.mark.slow
def test_run_whose_model_cannot_fit_is_refused_before_it_writes(lab):
    lab.add("a", max_bytes=4_000_000)
    # A hidden unit has 64 + 1 + 10 weights of 4 bytes, so the models have 3 and 1.5 MB. Saving needs twice as much.
    # A checkpoint would not fit.
    results = lab.sweep({"model": ["mlp:hidden=10000", "mlp:hidden=5000"]}, peers=1, model=None, optimizer="adam")
    assert "--max-gb" in results["error"][0]
    assert results["error"].isna().tolist() == [False, True], results["error"][1]
    assert 1_500_000 < folder_bytes(lab.folder / "a") < 2_000_000


def test_settings_that_another_peer_adds_are_checked_too(tmp_path):
    builder = OwnDataBuilder(data=str(tmp_path / "rows.csv"), allowed_bytes=10**9)
    with pytest.raises(UsageError, match="--batch-size"):
        builder(NetworkRecipe(batch_size=1))


def test_small_table_is_refused(tmp_path):
    with pytest.raises(UsageError, match="at least 100"):
        check_own_data(_terms(_write_table(tmp_path / "rows.csv", rows=90), target="y"))


@pytest.mark.slow
@pytest.mark.parametrize("protection", ["privacy budget", "policy"])
def test_copy_of_protected_data_is_refused(tmp_path, protect, protection):
    terms = _terms(_write_table(tmp_path / "copy.csv"), target="y")
    assert "'y'" in check_own_data(terms)
    protect(_write_table(tmp_path / "rows.csv"), protection)
    with pytest.raises(UsageError, match=protection):
        check_own_data(terms)


@pytest.mark.slow
@pytest.mark.parametrize(("when", "name"), [("on_call", "rows.csv"), ("on_import", "copy.csv")])
def test_function_that_scales_a_protected_table_is_refused(tmp_path, protect, when, name):
    protect(_write_table(tmp_path / "rows.csv"))
    places = {"on_call": "", "on_import": ""}

    def check(code_name, table):
        (tmp_path / code_name).write_text(_SCALING_CODE.format(**places | {when: _READ.format(file=str(table))}))
        with refuse_protected_files():
            check_own_data(_terms(f"{tmp_path / code_name}:load"))

    check("unrelated.py", _write_table(tmp_path / "unrelated.csv", seed=1))
    _write_table(tmp_path / "copy.csv")
    with pytest.raises(UsageError, match=f"{name}, which has a privacy budget"):
        check("data.py", tmp_path / name)


@pytest.mark.slow
def test_builtin_data_with_a_budget_is_refused(lab, protect):
    protect("digits")
    check_builtin_data("heart")
    lab.add("a")
    assert lab.sweep(peers=1)["error"].tolist() == ["a: its data has a privacy budget or a policy"]
