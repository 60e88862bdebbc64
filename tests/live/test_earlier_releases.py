"""Tests that peers of earlier releases train with current peers, since a LAN is upgraded one machine at a time."""

import csv
import inspect
import io
import json
import signal
import subprocess
import tarfile
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file

import p2pfl
from p2pfl.errors import UsageError
from p2pfl.protocol.peer.lifecycle import LINGER_S
from p2pfl.storage.models.model_files import read_model_metadata
from tests.support import wrappers
from tests.support.frozen_models import FROZEN, TRAINED, digits
from tests.support.live import LOOPBACK, TIMEOUT_S, Live, LiveProcess
from tests.support.loop_scripts import Sites

ROOT = Path(__file__).resolve().parents[2]
# Never remove a published release.
RELEASES = {"0.1.0": "1c47bfa", "format 2": "5a42f74", "0.2.0": "2f6c221", "format 4": "6f7f19f", "format 6": "96c726b"}
BEFORE_0_2 = ("0.1.0", "format 2")


@pytest.fixture(scope="module", params=["0.1.0"])
def earlier(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract the package of an earlier release from the git history, and return its folder."""
    git_archive = subprocess.run(
        ["git", "archive", RELEASES[request.param], "p2pfl"], cwd=ROOT, capture_output=True, check=False
    )
    if git_archive.returncode:
        pytest.skip(f"this copy of the repository lacks the history of {request.param}")
    folder = tmp_path_factory.mktemp("earlier")
    with tarfile.open(fileobj=io.BytesIO(git_archive.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.mark.fault(58)
@pytest.mark.parametrize("first", ["earlier", "current"])
@pytest.mark.parametrize("earlier", BEFORE_0_2, indirect=True)
def test_earlier_and_current_release_train_all_rounds_together(live: Live, earlier: Path, first: str) -> None:
    """Both orders are tested because the peer with the lowest seat starts the run and determines the recipe."""
    packages = (earlier, None) if first == "earlier" else (None, earlier)
    flags = ["--rounds", "3", "--model", "logistic", "--steps", "5", "--min-peers", "2"]
    peers = [
        live.start(name, "--data", "mnist10k", "--part", f"{number}/2", *flags, package=package)
        for number, (name, package) in enumerate(zip("ab", packages, strict=True), 1)
    ]
    for peer in peers:
        assert peer.wait_for_exit() == 0, peer.output_tail()
    for name in "ab":
        with (live.folder / name / "metrics.csv").open(encoding="utf-8") as file:
            assert [row["neighbors"] for row in csv.DictReader(file)] == ["1"] * 3
        assert json.loads((live.folder / name / "summary.json").read_text(encoding="utf-8"))["failures"] == {}


def start(live: Live, name: str, part: int, package: Path | None, *extra_flags: str) -> LiveProcess:
    flags = ("--model", "tests.support.frozen_models:digits", "--steps", "5", "--min-peers", "2")
    return live.start(name, "--data", "mnist10k", "--part", f"{part}/3", *flags, *extra_flags, package=package)


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", ["earlier", "current"])
def test_frozen_parameters_are_sent_to_earlier_release(live: Live, earlier: Path, first: str) -> None:
    packages = (earlier, None) if first == "earlier" else (None, earlier)
    peers = [start(live, name, part, packages[part - 1], "--rounds", "2") for part, name in enumerate("ab", 1)]
    for peer in peers:
        assert peer.wait_for_exit() == 0, peer.output_tail()
        assert not peer.output_contains("different models"), peer.output_tail()
    for name in "ab":
        with (live.folder / name / "metrics.csv").open(encoding="utf-8") as file:
            rows = list(csv.DictReader(file))
        assert [row["neighbors"] for row in rows] == ["1"] * 2
        assert sum(int(row["bytes_sent"]) for row in rows) > 4 * (FROZEN + TRAINED)


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", ["earlier", "current"])
@pytest.mark.parametrize("earlier", BEFORE_0_2, indirect=True)
def test_initial_weights_are_used_unless_earlier_release_starts_run(live: Live, earlier: Path, first: str) -> None:
    state = {name: torch.full_like(tensor, 0.01) for name, tensor in digits().state_dict().items()}
    torch.save(state, live.folder / "weights.pt")
    packages = (earlier, None) if first == "earlier" else (None, earlier)
    flags = ("--rounds", "2", "--lr", "1e-6", "--min-peers", "3")
    peers = [start(live, name, part, packages[part - 1], *flags) for part, name in enumerate("ab", 1)]
    owner = start(live, "c", 3, None, *flags, "--init", str(live.folder / "weights.pt"))
    for peer in (*peers, owner):
        assert peer.wait_for_exit() == 0, peer.output_tail()
    assert owner.output_contains("not used") == (first == "earlier"), owner.output_tail()
    for name in "abc":
        model = load_file(live.folder / name / "models" / f"{name}.safetensors")
        assert all(torch.allclose(model[key], state[key], atol=1e-3) for key in state) == (first == "current")


@pytest.mark.exhaustive
def test_run_omitting_frozen_parameters_excludes_earlier_release(live: Live, earlier: Path) -> None:
    peers = [start(live, name, part, None, "--rounds", "0") for part, name in enumerate("ab", 1)]
    live.wait_until("both peers are training", lambda: all(peer.output_contains("round 3") for peer in peers))
    late = start(live, "late", 3, earlier)
    live.wait_until(
        "the earlier release reports the mismatch",
        lambda: late.output_contains("this peer's model differs from the network's"),
    )
    live.wait_until(
        "the current peers report the earlier release",
        lambda: all(peer.logged("late cannot join", "release 0.1.0") for peer in peers),
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("role", ["starts the run", "joins late"])
@pytest.mark.parametrize("earlier", ["0.2.0"], indirect=True)
def test_earlier_release_trains_in_auto_run_without_vote(live: Live, earlier: Path, role: str) -> None:
    is_late = role == "joins late"
    flags = ("--data", str(ROOT / "examples/own_model/diabetes.csv"), "--target", "progression", "--model", "auto")
    flags += ("--stop-after", "40" if is_late else "5", "--alone", "no", "--min-peers", "2" if is_late else "3")
    old = live.start("old", *flags, "--part", "1/3", package=earlier)
    if is_late:  # suspended only now, so that its imports do not outlast the run
        live.wait_until("the earlier release is waiting", lambda: old.output_contains("waiting"))
        live.suspend(old)
    peers = [live.start(name, *flags, "--part", f"{part}/3") for part, name in enumerate("ab", 2)]
    live.wait_until("the run has started", lambda: peers[0].output_contains("round 3/"))
    old.signal(signal.SIGCONT)
    live.wait_until("a peer has exited", lambda: any(peer.ended for peer in (old, *peers)))
    for peer in (old, *peers):
        assert peer.wait_for_exit(LINGER_S / 3) == 0, peer.output_tail()
    rows = {}
    for name in ("old", "a", "b"):
        with (live.folder / name / "metrics.csv").open(encoding="utf-8") as file:
            rows[name] = list(csv.DictReader(file))
    assert (rows["old"][0]["round"] != rows["a"][0]["round"]) == is_late
    assert any(row["neighbors"] == "2" for row in rows["old"])
    for name in "ab":
        folder = live.folder / name
        outcome = json.loads((folder / "summary.json").read_text(encoding="utf-8"))["common_model"]
        assert sorted(signature["name"] for signature in outcome["signatures"]) == ["a", "b"]
        last_round_at = (folder / "metrics.csv").stat().st_mtime
        assert (folder / "summary.json").stat().st_mtime - last_round_at < LINGER_S / 3
    torch.testing.assert_close(
        *(load_file(live.folder / n / "models" / f"{n}.safetensors") for n in "ab"), rtol=0, atol=0
    )


@pytest.mark.parametrize(
    "flag", ["--overlap", pytest.param("--algorithm=outer-momentum", marks=pytest.mark.exhaustive)]
)
def test_unsupported_setting_excludes_earlier_release_with_warning(live: Live, earlier: Path, flag: str) -> None:
    peers = [start(live, "a", 1, None, "--rounds", "3", flag), start(live, "late", 2, earlier, "--rounds", "3")]
    live.wait_until(
        "the current peer reports the unsupported settings",
        lambda: peers[0].output_contains("another peer does not support all the settings"),
    )
    assert not peers[0].output_contains("round 1")


@pytest.mark.exhaustive
@pytest.mark.parametrize("earlier", ["0.2.0"], indirect=True)
def test_earlier_release_trains_with_auto_on_dates_and_gaps(live: Live, earlier: Path) -> None:
    flags = ("--target", "visits", "--missing", "mean", "--model", "auto", "--rounds", "3", "--min-peers", "2")
    peers = []
    for name, package in (("a", None), ("old", earlier)):
        rows = (f"{row % 17},{row % 7 or ''},2024-{1 + row % 12:02}-01,{row % 4}\n" for row in range(len(name), 400))
        (table := live.folder / f"{name}.csv").write_text("x,lab,month,visits\n" + "".join(rows), encoding="utf-8")
        peers.append(live.start(name, "--data", str(table), *flags, "--alone", "no", package=package))
    for peer in peers:
        assert peer.wait_for_exit() == 0, peer.output_tail()
    new, old = (p2pfl.load_model(live.folder / name / "models" / f"{name}.safetensors") for name in ("a", "old"))
    row = pd.DataFrame([{"x": 3, "lab": 2, "month": "2024-05-01"}])
    assert new.predict_proba(row) == pytest.approx(old.predict_proba(row), abs=1e-4)


@pytest.mark.exhaustive
@pytest.mark.parametrize("old_part", [1, 3])  # the first part starts the run
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_earlier_release_votes_and_continues_with_newer_peers(live: Live, earlier: Path, old_part: int) -> None:
    flags = (
        "--common-model",
        "--model",
        "logistic",
        "--steps",
        "2",
        "--alone",
        "no",
        "--topology",
        "chain",
        "--resume",
    )
    packages = {part: earlier if part == old_part else None for part in (1, 2, 3)}
    for rounds in (3, 5):
        peers = [
            live.start(f"n{part}", *flags, "--min-peers=3", f"--rounds={rounds}", f"--part={part}/3", package=package)
            for part, package in packages.items()
        ]
        for peer in peers:
            assert peer.wait_for_exit() == 0, peer.output_tail()
            summary = json.loads((live.folder / peer.name / "summary.json").read_text(encoding="utf-8"))
            outcome = summary["common_model"]
            assert (outcome["same_at"], outcome["round"], len(outcome["contributors"])) == (3, rounds, 3)


LOOP_SCRIPT = """
import sys
package, name = sys.argv[1:]
sys.path.insert(0, package)
import torch, p2pfl
assert p2pfl.__file__.startswith(package)

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1 if name == "a" else 3)
with p2pfl.gossip(model, optimizer, every=2, name=name):
    for _ in range(7):
        model.weight.grad = -torch.ones(1, 1)
        optimizer.step()
print("score", model.weight.item())
"""


@pytest.mark.exhaustive
@pytest.mark.waits(10)
@pytest.mark.parametrize("names", ["ab", "ba"])
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_own_loops_of_earlier_and_current_release_end_with_their_mean(earlier, names, tmp_path):
    with Sites("", tmp_path) as sites:
        packages = zip(names, (earlier, ROOT), strict=True)
        loops = {name: sites.run("-c", LOOP_SCRIPT, package, name, log=name) for name, package in packages}
        assert [sites.score(process, name) for name, process in loops.items()] == [7 * (1 + 3) / 2] * 2


@pytest.mark.exhaustive
@pytest.mark.waits(10)
@pytest.mark.parametrize("earlier", ["format 6"], indirect=True)
def test_prepared_loops_count_alike_beside_an_earlier_release(earlier, tmp_path):
    script = LOOP_SCRIPT.replace("name=name):", "name=name, min_peers=4) as peer:")
    script = script.replace("range(7)", 'peer.prepare(range(10 if name == "a" else 2))')
    with Sites("", tmp_path) as sites:
        packages = zip("abcd", (ROOT, ROOT, ROOT, earlier), strict=True)
        loops = {name: sites.run("-c", script, package, name, log=name) for name, package in packages}
        scores = [sites.score(process, name) for name, process in loops.items()]
    assert scores == pytest.approx([10 * (1 + 3 + 3 + 3) / 4] * 4)


@pytest.mark.exhaustive
@pytest.mark.waits(10)
@pytest.mark.parametrize("names", ["ab", "ba"])
@pytest.mark.parametrize("earlier", ["format 6"], indirect=True)
def test_wrapped_models_of_earlier_and_current_release_end_with_their_mean(earlier, names, tmp_path):
    wrapped = (
        "gossip(Delegating(model)" if names == "ab" else "gossip([torch.nn.Sequential(torch.nn.DataParallel(model))]"
    )
    script = LOOP_SCRIPT.replace("gossip(model", wrapped)
    script = script.replace("\nmodel =", f"{inspect.getsource(wrappers)}\nmodel =")
    with Sites("", tmp_path) as sites:
        packages = zip(names, (earlier, ROOT), strict=True)
        loops = {name: sites.run("-c", script, package, name, log=name) for name, package in packages}
        assert [sites.score(process, name) for name, process in loops.items()] == [7 * (1 + 3) / 2] * 2


def write_visits(path: Path, seed: int = 0) -> str:
    """Write a table with codes that are numbers, a few text codes, and many codes that each have few patients."""
    rows, random = np.arange(600), np.random.default_rng(seed)
    columns = {
        "patient_id": rows // 3 + 1000 * seed,
        "x": random.normal(size=600).round(4),
        "icd9": random.choice(["250.01", "401.1", "428.0"], 600),
        "diagnosis": random.choice(["E11.9", "I10", "C50.9"], 600),
        "atc": [f"A{10 + row // 18 if row < 216 else 30 + row % 60}BA" for row in rows],
        "ill": random.choice(["no", "yes"], 600),
    }
    pd.DataFrame(columns).to_csv(path, index=False)
    return str(path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
@pytest.mark.parametrize("has_clients", [False, True], ids=["one file", "a file per client"])
def test_auto_simulation_with_clinical_codes_resumes(live: Live, earlier: Path, has_clients: bool) -> None:
    files, out = [write_visits(live.folder / f"site{seed}.csv", seed) for seed in range(2)], live.folder / "run"
    data = ("--clients", ",".join(files)) if has_clients else ("--data", files[0], "--peers", "2")
    flags = ("--target", "ill", "--model", "auto", "--rounds", "1", "--out", str(out))
    old = live.command("old", "simulate", *data, *flags, package=earlier)
    assert old.wait_for_exit() == 0, old.output_tail()
    model = min((out / "models").glob("*.safetensors"))
    preparation = read_model_metadata(model).preparation
    for rounds in (2, 3):
        assert p2pfl.simulate(out=out, resume=True, rounds=rounds, say=lambda line: None).summary["rounds"] == rounds
        assert read_model_metadata(model).preparation == preparation


@pytest.mark.exhaustive
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_earlier_release_trains_on_clinical_codes_and_resumes_after_an_upgrade(live: Live, earlier: Path) -> None:
    files = {name: write_visits(live.folder / f"{name}.csv", seed) for seed, name in enumerate("ab")}
    flags = ("--target", "ill", "--model", "auto", "--min-peers", "2", "--alone", "no")
    for packages, more in (((earlier, None), ("--rounds", "2")), ((None, None), ("--rounds", "4", "--resume"))):
        peers = [
            live.start(name, "--data", files[name], *flags, *more, package=package)
            for name, package in zip(files, packages, strict=True)
        ]
        for peer in peers:
            assert peer.wait_for_exit() == 0, peer.output_tail()
        first, second = (load_file(live.folder / name / "models" / f"{name}.safetensors") for name in files)
        torch.testing.assert_close(first, second)


@pytest.mark.exhaustive
@pytest.mark.waits(30)
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_earlier_owner_answers_queries_but_must_upgrade_for_a_study(
    live: Live, earlier: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = live.folder / "trial.csv"
    pd.DataFrame({"age": [20, 30, 40, 50, 60] * 24, "arm": ["a", "b"] * 60}).to_csv(path, index=False)
    with ExitStack() as stack:
        for name, package in {"ann": earlier, "ben": None, "cleo": None}.items():
            owner = stack.enter_context(Live(live.folder / name, live))
            options = ["--column", "arm=a,b", "--policy", "fits"]
            adding = owner.command(name, "dataset", "add", "trial", str(path), *options, package=package)
            assert adding.wait_for_exit() == 0, adding.output_tail()
            options = ["--name", name, "--network", live.network, "--interface", LOOPBACK]
            owner.command(name, "serve", *options, package=package)
        monkeypatch.setenv("P2PFL_HOME", str(live.home))
        network = stack.enter_context(p2pfl.connect(live.network, name="sofia", interface=LOOPBACK))
        assert network.do(lambda: network.node.wait_until(lambda: len(network.node.table.datasets) == 3, TIMEOUT_S))
        datasets = network.search("#trial")
        with pytest.raises(UsageError, match="must upgrade: ann"):
            datasets.study({"title": "Age", "analysis": [{"name": "age", "method": "linear", "formula": "age ~ arm"}]})
        answer = datasets.ask("age", "arm", bins={"age": (15, 75, 2)})
        assert (answer.columns["age"].mean, answer.columns["age"].histogram) == (40, (216, 144))
        assert answer.columns["arm"].values == {"a": 180, "b": 180}


@pytest.mark.exhaustive
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_large_model_is_sent_whole_if_one_member_cannot_use_slices(live: Live, earlier: Path) -> None:
    flags = ("--model", "tests.support.live:wide_digits", "--topology", "complete", "--min-peers", "3")
    flags += ("--rounds", "2", "--steps", "1", "--wait-for-all")
    peers = [
        live.start(name, "--data", "mnist10k", "--part", f"{part}/3", *flags, package=package)
        for part, name, package in ((1, "a", None), (2, "b", earlier), (3, "c", None))
    ]
    for name, peer in zip("abc", peers, strict=True):
        assert peer.wait_for_exit() == 0, peer.output_tail()
        assert json.loads((live.folder / name / "summary.json").read_text(encoding="utf-8"))["failures"] == {}
        assert pd.read_csv(live.folder / name / "metrics.csv")["bytes_received"].sum() > 4 * 4 * 784 * 2700


@pytest.mark.exhaustive
@pytest.mark.waits(60)
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_no_answer_during_an_upgrade_reveals_the_count_of_an_undeclared_category(
    live: Live, earlier: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ann has not declared the value c of three patients, so the counts 80 and 83 must never both be released."""
    network_flags = ("--network", live.network, "--interface", LOOPBACK)

    def serve(name: str, package: Path | None) -> LiveProcess:
        return owners[name].command(name, "serve", "--name", name, *network_flags, package=package)

    def search(network):
        assert network.do(lambda: network.node.wait_until(lambda: len(network.node.table.datasets) == 3, TIMEOUT_S))
        return network.search("#trial")

    def ask_with_earlier_release(column: str) -> LiveProcess:
        return live.command(column, "ask", "#trial", column, *network_flags, package=earlier)

    monkeypatch.setenv("P2PFL_HOME", str(live.home))
    with ExitStack() as stack:
        owners = {name: stack.enter_context(Live(live.folder / name, live)) for name in ("ann", "ben", "cleo")}
        for name, declared, count in (("ann", "a,b", 3), ("ben", "a,b,c", 40), ("cleo", "a,b,c", 40)):
            values = ["a", "b"] * 60 + ["c"] * count + ["secret"] * 4
            path = owners[name].folder / "trial.csv"
            pd.DataFrame({"arm": values, "ward": values[::-1]}).to_csv(path, index=False)
            flags = ("--column", f"arm={declared}", "--column", f"ward={declared}", "--policy", "fits")
            adding = owners[name].command(name, "dataset", "add", "trial", str(path), *flags, package=earlier)
            assert adding.wait_for_exit() == 0, adding.output_tail()

        servers = [serve(name, earlier) for name in owners]
        with p2pfl.connect(live.network, name="sofia", interface=LOOPBACK) as network:
            datasets = search(network)
            with pytest.raises(UsageError, match="must upgrade: ann, ben, cleo"):
                datasets.ask("ward")
        asking = ask_with_earlier_release("arm")
        assert asking.wait_for_exit() == 0, asking.output_tail()
        assert asking.output_contains(" 80"), asking.output_tail()

        for server in servers:
            server.kill()
        for name in owners:  # only now, so that no owner lists the dataset of one that is still restarting
            serve(name, None)
        with p2pfl.connect(live.network, name="sofia", interface=LOOPBACK) as network:
            datasets = search(network)
            columns = datasets.ask("arm", "ward").columns
            table = datasets.fit("baseline", "~ arm").table.set_index("level")
        assert (columns["arm"].values["c"], table.loc["c", "count"], columns["ward"].values["c"]) == (80, 80, 83)
        asking = ask_with_earlier_release("ward")
        assert asking.wait_for_exit() != 0, asking.output_tail()
        assert asking.output_contains("upgrade"), asking.output_tail()


@pytest.mark.exhaustive
@pytest.mark.parametrize("earlier", ["format 4"], indirect=True)
def test_peer_that_miscalculates_the_recipe_is_named_once_and_in_the_summary(live: Live, earlier: Path) -> None:
    flags = ("--rounds", "3", "--prox", "0.1", "--optimizer", "sgd:momentum=0.9", "--min-peers", "3")
    packages = {"a": None, "b": None, "old": earlier}
    peers = [start(live, name, part, packages[name], *flags) for part, name in enumerate(packages, 1)]
    for peer in peers:
        assert peer.wait_for_exit() == 0, peer.output_tail()
    for name in "ab":
        summary = json.loads((live.folder / name / "summary.json").read_text(encoding="utf-8"))
        [warning] = summary["release_warnings"]
        assert all(words in warning for words in ("old ", "prox", "too weak", "Upgrade"))
        assert summary["rounds_mixed"] == 3
        events = pd.read_json(live.folder / name / "events.jsonl", lines=True)
        assert events.query("reason == 'earlier release'")["text"].tolist() == [warning]
