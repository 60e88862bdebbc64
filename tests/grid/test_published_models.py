"""Tests for publishing models: permissions, model cards, and loading a model without its code."""

import asyncio
import hashlib
import json
import sys
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
import torch
from safetensors.torch import save
from torch import nn

import p2pfl
from p2pfl.budget.log import open_release_log
from p2pfl.cli import app
from p2pfl.data.sources.load import load_data
from p2pfl.errors import ModelError, ProtocolError, UsageError
from p2pfl.events import Listening
from p2pfl.grid.catalog.cards import Catalog, ModelCard, sign_catalog, verify_catalog
from p2pfl.grid.catalog.catalog_table import CatalogTable
from p2pfl.grid.catalog.published_models import model_cards, withdraw_model
from p2pfl.grid.client import Network
from p2pfl.grid.messages.training import ProposalStatus
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.serving import serve
from p2pfl.grid.owner_services import owner_services
from p2pfl.grid.policy.disclosure import round_up_epsilon
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.publication.publish import owner_publish_refusal, proposer_publish_refusal, publish
from p2pfl.grid.publication.search import choose_model
from p2pfl.grid.training.run_records import OwnerReply, RunRecord
from p2pfl.grid.training.status import build_proposal_status
from p2pfl.grid.training.training_records import TrainingRecord, read_training, trained_model_file
from p2pfl.learning.models.graph_files import read_graph
from p2pfl.learning.models.graph_files import write_model as write_with_graph
from p2pfl.learning.models.named import build_model
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.recipe import to_toml
from p2pfl.safe_graph.export import export
from p2pfl.safe_graph.graph import GraphWeight, SafeGraph
from p2pfl.storage.models.model_files import ModelMetadata, read_layout, read_vector, save_model
from p2pfl.storage.models.model_metadata import UNACCOUNTED, ModelPrivacy
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.trust.identity import Identity
from p2pfl.vectors.layout import ModelLayout
from tests.support.live import LOOPBACK, TIMEOUT_S
from tests.support.messages import mentions, naming
from tests.support.nodes import EventWaiter
from tests.support.proposals import NO_NOISE_POLICY, proposal, request
from tests.support.saved_models import make_metadata, write_model
from tests.support.transports import run

ALICE, BOB = Identity(b"a" * 32), Identity(b"b" * 32)
METADATA = ModelMetadata(input_shape=(4,), outputs=2, task="classification", labels=("no", "yes"))
INPUTS = torch.linspace(-1, 1, 12).view(3, 4)


def card(owner: Identity = ALICE, name: str = "digits", **overrides: Any) -> ModelCard:
    defaults = {
        "digest": "0" * 64,
        "file_bytes": 9,
        "graph": "0" * 32,
        "shape": (4,),
        "task": "regression",
        "outputs": 1,
    }
    return ModelCard(**{"owner": owner.peer, "name": name, **defaults, **overrides})


class PartlyFrozenModel(nn.Module):
    """A model with a frozen layer and a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(4, 3), nn.Linear(3, 2)
        self.first.requires_grad_(False)
        self.register_buffer("shift", torch.tensor([1.0, -1.0]))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.last(self.first(inputs).relu()) + self.shift
        return outputs


class Exported(NamedTuple):
    """A module together with its exported graph and weights."""

    model: nn.Module
    graph: SafeGraph
    weights: dict[str, torch.Tensor]


@pytest.fixture(scope="module")
def exported() -> Exported:
    with torch.random.fork_rng():
        torch.manual_seed(1)
        model = PartlyFrozenModel()
    return Exported(model.eval(), *export(model, INPUTS))


def owner_reply(state: str, unheard: str = "", **fields: Any) -> OwnerReply:
    standing = ProposalStatus(state=state, **fields)  # type: ignore[arg-type]
    return OwnerReply(owner="o", name="ann", dataset="scans", standing=standing, unheard=unheard)


@pytest.mark.parametrize(
    ("other", "facts"),
    [
        (owner_reply("done", members=("ann", "ben"), shared=True), ()),
        (owner_reply("done", members=("ann", "ben")), ("ann", "did not release")),
        (owner_reply("running", "gone", members=("ann", "ben")), ("ann", "did not release")),
        (owner_reply("failed", members=("ann", "ben")), ("ann", "did not release")),
        (owner_reply("running", "gone", members=("ann", "ben"), shared=True), ()),
        (owner_reply("failed", round=2), ("ann", "did not release")),
        (owner_reply("denied"), ()),
        (owner_reply("waiting"), ()),
        (owner_reply("failed"), ()),
        (owner_reply("waiting", "gone"), ("ann", "could not be reached")),
    ],
)
def test_proposer_needs_permission_of_all_contributing_owners(other: OwnerReply, facts: tuple[str, ...]) -> None:
    consenting = owner_reply("done", members=("ben",), shared=True)
    assert proposer_publish_refusal([consenting]) == ""
    assert mentions(proposer_publish_refusal([consenting, other]), *facts)
    assert bool(proposer_publish_refusal([consenting, other])) == bool(facts)


def test_owner_publishes_only_if_policy_releases_model_to_members() -> None:
    assert mentions(owner_publish_refusal(request(NO_NOISE_POLICY + 'model = "owners"')), "owners", "only")
    assert mentions(owner_publish_refusal(request(NO_NOISE_POLICY)), "proposer", "only")
    for_members = request(NO_NOISE_POLICY + 'model = "members"')
    assert for_members.approval is not None
    assert owner_publish_refusal(for_members) == ""
    revoked = msgspec.structs.replace(for_members.approval, revoked=True)
    assert "revoked" in owner_publish_refusal(msgspec.structs.replace(for_members, approval=revoked))


@pytest.mark.parametrize(
    ("epsilon", "expected"),
    [(None, 0), (0.0, 0), (8.0, 8), (7.9999, 8), (8.0001, 8), (1.24, 2), (0.031, 0.04), (95.0, 100)],
)
def test_epsilon_is_rounded_up_to_one_significant_digit(epsilon: float | None, expected: float) -> None:
    assert round_up_epsilon(epsilon) == expected


def test_model_cards_are_distributed_with_owner_catalog() -> None:
    table, other = CatalogTable("home", ALICE.peer), CatalogTable("home")
    assert table.publish([], ALICE, 1, [card(tags=("mnist",))])
    assert not table.publish([], ALICE, 2, [card(tags=("mnist",))])
    assert other.merge(table.updates_for(other.digest()), 0) == [ALICE.peer]
    assert [model.name for model in other.search_models("#mnist")] == ["digits"]
    assert other.search_models("#xray") == []
    assert other.datasets == []
    assert table.publish([], ALICE, 3)
    other.merge(table.updates_for(other.digest()), 0)
    assert other.models == []
    for models, reason in (((card(BOB),), "foreign record"), ((card(), card()), "malformed message")):
        catalog = sign_catalog(Catalog(owner=ALICE.peer, network="home", version=9, models=models), ALICE)
        with pytest.raises(ProtocolError) as raised:
            verify_catalog(catalog, "home")
        assert raised.value.reason == reason


def test_ambiguous_model_name_requires_owner_prefix() -> None:
    ours, theirs = card(owner_name="north"), card(BOB, owner_name="south", digest="1" * 64)
    copy = card(BOB, "copy", owner_name="south")
    assert choose_model("south/digits", [ours, theirs]) is theirs
    assert choose_model(f"{ALICE.peer[:12]}/digits", [ours, theirs]) is ours
    assert choose_model("north/digits", [ours, msgspec.structs.replace(theirs, owner="north" * 10)]) is ours
    assert choose_model("digits", [ours, card(BOB)]) is ours  # both cards have the same digest
    with pytest.raises(UsageError, match="Specify north/digits or south/digits"):
        choose_model("digits", [ours, theirs])
    with pytest.raises(UsageError, match=naming("'digit'", "digits, copy")):
        choose_model("digit", [ours, theirs, copy])


@pytest.mark.slow
def test_model_file_with_graph_loads_without_code(exported: Exported, tmp_path: Path) -> None:
    model, graph, weights = exported
    path = tmp_path / "model.safetensors"
    write_with_graph(path, graph, weights, METADATA)
    stored_graph = read_graph(path)
    assert stored_graph is not None
    assert stored_graph.digest == graph.digest
    loaded = p2pfl.load_model(path)
    assert torch.equal(loaded(INPUTS), model(INPUTS))
    assert {name for name, _ in loaded.named_parameters()} == {"last.weight", "last.bias"}


@pytest.mark.slow
def test_model_file_with_invalid_or_oversized_graph_is_rejected(exported: Exported, tmp_path: Path) -> None:
    _, graph, weights = exported
    path = tmp_path / "model.safetensors"
    write_with_graph(path, graph, weights, msgspec.structs.replace(METADATA, input_shape=(5,)))
    with pytest.raises(ModelError, match=naming("rejected", "shapes")):
        p2pfl.load_model(path)
    huge = msgspec.structs.replace(
        graph, trained=(GraphWeight("last.weight", "float32", (1 << 20, 1 << 20)), *graph.trained[1:])
    )
    small_weights = {**weights, "last.weight": torch.zeros(2, 3)}
    write_with_graph(path, huge, small_weights, METADATA)
    with pytest.raises(ModelError, match=naming("rejected", "too many parameters")):
        p2pfl.load_model(path)


@pytest.mark.exhaustive
def test_local_model_file_is_published_evaluated_and_withdrawn(
    tmp_path: Path, home: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def command(*arguments: str) -> dict[str, Any]:
        monkeypatch.setattr(sys, "argv", ["p2pfl", *arguments, "--json"])
        with pytest.raises(SystemExit) as exit_info:
            app.main()
        assert not exit_info.value.code
        report: dict[str, Any] = json.loads(capsys.readouterr().out)
        return report

    data = load_data("mnist10k")
    model = build_model("scattering", data.input_shape, data.outputs, seed=3)
    (tmp_path / "models").mkdir()
    file = write_model(tmp_path / "models" / "alice.safetensors", model, make_metadata(data, "scattering", round=7))
    (tmp_path / "recipe.toml").write_text(to_toml(build_network_recipe({"rounds": 7, "lr": 0.5, "epsilon": 3.0})))
    RunFolder(tmp_path).write_summary({"peers": 3, "rounds": 7, "accuracy": {"mean": 0.876}, "loss": {"mean": 0.41}})
    report = command("model", "publish", "small-digits", file, "--describe", "a try")
    expected = {
        "data": "mnist10k",
        "owners": 3,
        "rounds": 7,
        "epsilon": 0.0,  # a recipe is no evidence
        "metrics": {"accuracy": 0.88, "loss": 0.41},
    }
    assert report == report | expected | {"tags": ["small", "digits"], "shape": [1, 28, 28]}
    assert report["recipe"]["lr"] == 0.5
    published_file = home / "models" / "small-digits" / "model.safetensors"
    assert report["digest"] == hashlib.blake2b(published_file.read_bytes(), digest_size=32).hexdigest()
    before, after = (command("evaluate", str(path), "--data", "mnist10k") for path in (file, published_file))
    assert after["confusion"] == before["confusion"]
    with pytest.raises(UsageError, match=(naming("already published", "p2pfl model remove small-digits"))):
        publish("small-digits", file)
    with pytest.raises(UsageError, match="has already been published"):
        publish("again", published_file)
    bare = write_model(tmp_path / "bare.safetensors", model, ModelMetadata())  # no metadata, as written by `Peer`
    with pytest.raises(ModelError, match=naming("--data")):
        publish("bare", bare)
    bare_card = publish("bare", bare, model="scattering", data="mnist10k").card
    assert (bare_card.graph, bare_card.data) == (report["graph"], "mnist10k")
    withdraw_model("bare")
    withdraw_model("small-digits")
    assert model_cards("a") == ()
    assert list((home / "models").iterdir()) == []


def store_finished_training(exported: Exported, rules: str) -> TrainingRequest:
    """Store the request, record and model of a finished training run that this owner took part in."""
    model, graph, weights = exported
    file = save(weights)
    proposed = msgspec.structs.replace(
        proposal(),
        graph=graph.to_json(),
        weights=hashlib.blake2b(file, digest_size=32).hexdigest(),
        weights_bytes=len(file),
    )
    stored = RequestQueue().put(request(rules, proposed), file)
    members, metrics = ("north", "south"), {"accuracy": 0.912}
    record = TrainingRecord(
        request=stored.id, state="done", round=3, rounds=3, members=members, metrics=metrics, told=metrics
    )
    record.save()
    vector = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters() if parameter.requires_grad])
    layout = ModelLayout((("last.weight", (2, 3)), ("last.bias", (2,))))
    save_model(record.folder / "models" / "north.safetensors", vector, layout, METADATA)
    return stored


def test_copied_model_file_cannot_bypass_policy(exported: Exported, tmp_path: Path) -> None:
    id = store_finished_training(exported, NO_NOISE_POLICY).id
    file, copy = trained_model_file(id), tmp_path / "mine.safetensors"
    assert file is not None
    copy.write_bytes(file.read_bytes())
    for source in (id, copy):
        with pytest.raises(UsageError, match=naming("proposer", "only")):
            publish("mine", source)


def test_proposer_publishes_run_that_owners_released(exported: Exported, home: Path) -> None:
    proposed = msgspec.structs.replace(proposal(rounds=3), graph=exported.graph.to_json())
    status = ProposalStatus(
        state="done", round=3, members=("ann", "ben"), epsilon=8.0, metrics={"accuracy": 0.9}, shared=True
    )
    owner = OwnerReply(owner="a", name="ann", dataset="scans", standing=status)
    run = RunRecord(
        id=proposed.request_id(BOB.peer), network="home", scientist="bob", proposal=proposed, answers=(owner,)
    )
    run.save()
    with pytest.raises(UsageError, match=naming("yet", "p2pfl runs show")):
        publish("forms", run.id)
    run.weights_path.write_bytes(save(exported.weights))
    private = msgspec.structs.replace(METADATA, privacy=ModelPrivacy("ledger", 7.0, 1e-5))
    write_with_graph(run.model_path, exported.graph, exported.weights, private)
    card = publish("forms", run.id).card
    assert (card.owners, card.rounds, card.epsilon, card.metrics) == (2, 3, 8.0, {"accuracy": 0.9})
    assert (card.data, card.labels, card.recipe["batch_size"]) == ("#mnist", ("no", "yes"), 50)
    assert torch.equal(p2pfl.load_model(home / "models/forms/model.safetensors")(INPUTS), exported.model(INPUTS))


@pytest.mark.exhaustive
def test_download_of_jointly_trained_model_is_logged(exported: Exported) -> None:
    p2pfl.create_network("home")
    id = store_finished_training(exported, NO_NOISE_POLICY + 'model = "members"').id
    publish("pneumonia", id, tags=["xray lungs"])

    def download(address: str) -> None:
        node = GridNode("alice", identity=ALICE, observer=True, interface=LOOPBACK, peers=(address,))
        with Network(node) as network:
            models = network.models("#xray", TIMEOUT_S)
            header, line = repr(models).splitlines()
            assert " ".join(header.split()) == "name owner data trained by accuracy epsilon input tags"
            assert " ".join(line.split()) == "pneumonia north #mnist 2 owners 91 % no noise 4 #xray #lungs"
            assert torch.equal(network.model("pneumonia")(INPUTS), exported.model(INPUTS))
            assert mentions(repr(network.models("#xrays")), "#xrays", "similar", "#xray")

    async def scenario() -> None:
        waiter, stopped = EventWaiter(), asyncio.Event()
        node = GridNode("north", interface=LOOPBACK, sinks=(waiter,))
        async with asyncio.TaskGroup() as group:
            group.create_task(serve(node, owner_services(), stopped))
            listening = await waiter.wait_for(Listening)
            await asyncio.to_thread(download, listening.addresses[0])
            stopped.set()

    run(scenario(), timeout_s=4 * TIMEOUT_S)
    releases = [(entry.what, entry.request, entry.recipients) for entry in open_release_log().entries]
    assert releases == [("schema", "", ()), ("model", id, (ALICE.peer,))]


def store_private_training(exported: Exported, privacy: ModelPrivacy, audience: str = "members") -> TrainingRequest:
    stored = store_finished_training(exported, NO_NOISE_POLICY + f'model = "{audience}"')
    file = trained_model_file(stored.id)
    layout = read_layout(file)
    metadata = msgspec.structs.replace(METADATA, privacy=privacy, provenance=UNKNOWN_ORIGIN)
    save_model(file, read_vector(file, layout), layout, metadata)
    return msgspec.structs.replace(stored, asked=msgspec.structs.replace(stored.asked, noise=2.0))


@pytest.mark.parametrize("privacy", [UNACCOUNTED, ModelPrivacy("ledger", 9.0, 1e-5)])
def test_published_epsilon_is_that_of_the_least_protected_owner(exported: Exported, privacy: ModelPrivacy) -> None:
    stored = store_private_training(exported, privacy)
    status = build_proposal_status(stored, read_training(stored.id), stored.received)
    owner = OwnerReply(owner="a", name="ann", dataset="scans", standing=msgspec.structs.replace(status, shared=True))
    id = stored.proposal.request_id(BOB.peer)
    run = RunRecord(id=id, network="home", scientist="bob", proposal=stored.proposal, answers=(owner,))
    run.save()
    run.weights_path.write_bytes(save(exported.weights))
    of_other_owner = msgspec.structs.replace(METADATA, privacy=ModelPrivacy("ledger", 1.0, 1e-5))
    write_with_graph(run.model_path, exported.graph, exported.weights, of_other_owner)
    card = publish("forms", run.id).card
    assert (card.epsilon, card.privacy) == (privacy.epsilon, privacy.scope)


def test_owner_that_keeps_its_model_does_not_report_its_epsilon(exported: Exported) -> None:
    stored = store_private_training(exported, ModelPrivacy("ledger", 9.0, 1e-5), "owners")
    assert build_proposal_status(stored, read_training(stored.id), stored.received).model_epsilon is None
