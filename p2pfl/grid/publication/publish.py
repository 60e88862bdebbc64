"""Publishes a local model file, or a jointly trained model whose owners allow publication.

All published models are stored in the same format, which includes the model graph (see `learning.models.graph_files`).
"""

import filecmp
import hashlib
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec
import torch

from p2pfl.analysis.loading.run import Run as OwnRun
from p2pfl.budget.ledger import Ledger, name_of
from p2pfl.budget.model_files import provenance_to_check, resolve_model_source, withholds_totals
from p2pfl.budget.refusals import model_refusal_reason, provenance_refusal_reason
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.budget.source import ReleaseSource
from p2pfl.command_lines import command_line
from p2pfl.data.schema.own_schema import rare_categories
from p2pfl.data.schema.saved_schema import without_rare_categories
from p2pfl.data.sources.builtin import NAMES
from p2pfl.data.sources.load import load_data
from p2pfl.errors import ModelError, UsageError
from p2pfl.grid.catalog.cards import MAX_LABELS, MAX_MODEL_BYTES, MAX_NAME_LENGTH, MAX_SETTING_LENGTH, ModelCard
from p2pfl.grid.catalog.dataset_publication import NAME_PATTERN, normalize_tags
from p2pfl.grid.catalog.published_datasets import catalog_lock, models_folder
from p2pfl.grid.catalog.published_models import MODEL_FILE, PublishedModel, check_can_add_model
from p2pfl.grid.messages.training import ProposalStatus
from p2pfl.grid.policy.disclosure import round_up_epsilon
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.training.participation import model_contributors
from p2pfl.grid.training.run_records import OwnerReply, find_run, read_run_records
from p2pfl.grid.training.scores import pool_scores
from p2pfl.grid.training.status import build_proposal_status
from p2pfl.grid.training.training_records import TrainingRecord, read_training, read_trainings, trained_model_file
from p2pfl.learning.models.graph_files import join_weights, load_model, read_graph, write_model
from p2pfl.learning.models.named import build_model
from p2pfl.migrations.model_privacy import model_privacy
from p2pfl.recipe.recipe import MUTABLE_SETTINGS, NetworkRecipe
from p2pfl.safe_graph.export import export
from p2pfl.safe_graph.graph import SafeGraph
from p2pfl.safe_graph.module import SafeModule
from p2pfl.storage.files.home import explain_write_errors, make_private_folder
from p2pfl.storage.files.sharing import replace_path
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata
from p2pfl.storage.models.model_metadata import UNACCOUNTED, ModelPrivacy
from p2pfl.storage.run_layout import RECIPE_FILE, SUMMARY_FILE
from p2pfl.types import Setting

_AUDIENCE_DESCRIPTIONS = {"owners": "the participating owners", "proposer": "the participating owners and the proposer"}


@dataclass(frozen=True)
class _TrainedModel:
    """A trained model with the metadata needed to publish it (see `ModelCard` and `PublishedModel`)."""

    graph: SafeGraph
    weights: Mapping[str, torch.Tensor]
    facts: ModelMetadata
    data: str = ""
    owners: int = 1
    rounds: int = 0
    recipe: Mapping[str, Setting] = field(default_factory=dict)
    metrics: Mapping[str, float] = field(default_factory=dict)
    request: str = ""
    source: ReleaseSource | None = None  # set if the model comes from a local file


def publish(
    name: str,
    source: str | Path,
    *,
    model: str | None = None,
    data: str | None = None,
    tags: Iterable[str] | None = None,
    description: str = "",
) -> PublishedModel:
    """Publish a trained model, which all members can download while `p2pfl serve` is running.

    Args:
        name: The name to publish under, consisting of lowercase letters, digits, `.`, `_` and `-`.
        source: A model file from `runs/…/models/`, or the ID of a training run that this machine participated in or
            proposed.
        model: The `package.module:function` that builds the model, if it is not a built-in model.
        data: The training dataset, as for `p2pfl.load_data`. Required if the file does not describe the model's inputs.
        tags: The search tags. Defaults to the words in `name`.

    Raises:
        UsageError: If the name is taken, the source is not a model, or an owner whose data was used does not allow
            publication.
    """
    if not NAME_PATTERN.fullmatch(name):
        raise UsageError(
            f"invalid model name {name!r}. Use up to {MAX_NAME_LENGTH} lowercase letters, digits, '.', '_' and '-'."
        )
    trained = _load_source(source, model, data)
    folder = models_folder() / name
    with catalog_lock():
        make_private_folder(models_folder())
        staging_folder = folder.with_name(f".{name}.new")
        with explain_write_errors(staging_folder):
            shutil.rmtree(staging_folder, ignore_errors=True)
            staging_folder.mkdir(mode=0o700)
        try:
            with explain_write_errors(staging_folder):
                write_model(staging_folder / MODEL_FILE, trained.graph, trained.weights, _public_metadata(trained))
            card = _build_card(name, staging_folder / MODEL_FILE, trained, tags, description)
            published = PublishedModel(card=card, request=trained.request, origin=trained.source)
            check_can_add_model(published.card)
            with explain_write_errors(folder):
                shutil.rmtree(folder, ignore_errors=True)  # leftover from a process that crashed while publishing
                replace_path(staging_folder, folder)
            published.save()
        finally:
            shutil.rmtree(staging_folder, ignore_errors=True)
    return published


def _load_source(source: str | Path, model: str | None, data: str | None) -> _TrainedModel:
    path = Path(source).expanduser()
    if path.is_file():
        id = _find_originating_run(path)
        return _load_from_file(path, model, data) if id is None else _load_from_run(id)
    if path.suffix == ".safetensors":
        raise UsageError(f"the model file {path} does not exist. Check the path.")
    return _load_from_run(str(source))


def _find_originating_run(path: Path) -> str | None:
    """Return the ID of the proposed run that produced a model file, or None if there is no such run.

    Files are compared by content, so that copying a model cannot bypass its owners' policies.
    """
    model_files = [(run.id, run.model_path) for run in read_run_records()]
    model_files += [
        (training.request, file)
        for training in read_trainings()
        if (file := trained_model_file(training.request)) is not None
    ]
    for id, file in model_files:
        if file.exists() and filecmp.cmp(path, file, shallow=False):
            return id
    return None


def _load_from_run(id: str) -> _TrainedModel:
    """Load the model of a proposed run in which this machine was a data owner or the proposer."""
    queue = RequestQueue()
    try:
        request = queue.get(id)
    except UsageError:
        request = None
    training = read_training(request.id) if request is not None else None
    if request is not None and training is not None:
        return _load_as_owner(queue, request, training)
    return _load_as_proposer(id)


def _load_as_owner(queue: RequestQueue, request: TrainingRequest, training: TrainingRecord) -> _TrainedModel:
    """Load the model that this machine trained as a data owner, raising `UsageError` if it cannot be published."""
    file = trained_model_file(request.id)
    if training.state != "done" or file is None:
        raise UsageError(f"request {request.id[:8]} has no model to publish yet (state: {training.state})")
    if reason := owner_publish_refusal(request):
        raise UsageError(reason)
    source = ReleaseSource(request.data, provenance=provenance_to_check(read_model_metadata(file)))
    if reason := provenance_refusal_reason(source, Ledger()):
        raise UsageError(reason)

    status = build_proposal_status(request, training, request.received)
    scores = {name: score.mean for name, score in pool_scores([status.metrics]).items()}
    trained = _assemble_joint_model(
        request.proposal, [status], scores, file, queue.weights_path(request.id), request.id
    )
    return replace(trained, owners=1) if training.never_averaged else trained


def _load_as_proposer(id: str) -> _TrainedModel:
    """Load the downloaded model of a run that this machine proposed, raising `UsageError` if it cannot be published."""
    try:
        run = find_run(id)
    except UsageError as error:
        raise UsageError(f"{id} is neither a model file nor the ID of a training run: {error}") from error
    if not run.model_path.exists():
        raise UsageError(
            f"the model of run {run.id[:8]} has not been downloaded yet. To download it, run: "
            f"{command_line('runs show', run.id[:8], '--wait')}"
        )
    if reason := proposer_publish_refusal(run.answers):
        raise UsageError(reason)

    statuses = [answer.standing for answer in run.answers if answer.standing.members]
    trained = _assemble_joint_model(run.proposal, statuses, run.metrics, run.model_path, run.weights_path)
    if run.state != "incomplete":
        return trained
    # In an incomplete run, the mean of the owners' metrics describes several different models.
    return replace(trained, owners=len(model_contributors(run)), metrics={})


def _assemble_joint_model(
    proposal: Proposal,
    statuses: Sequence[ProposalStatus],
    metrics: Mapping[str, float],
    file: Path,
    initial_file: Path,
    request: str = "",
) -> _TrainedModel:
    """Combine the graph, weights and metadata of a model that several owners trained together.

    Args:
        file: The file with the trained tensors.
        initial_file: The file with the initial tensors, which include the constants.
    """
    graph, facts = SafeGraph.of_json(proposal.graph), read_model_metadata(file)
    privacy = model_privacy(facts, has_noise=any(status.epsilon for status in statuses))
    if privacy is not None and privacy.epsilon:
        privacy = _weakest_protection(privacy, statuses)
    facts = msgspec.structs.replace(facts, privacy=privacy or msgspec.UNSET)
    loss = "own" if proposal.loss.startswith("{") else proposal.loss
    return _TrainedModel(
        graph,
        join_weights(file, graph, initial_file),
        facts,
        data=proposal.data,
        owners=max((len(status.members) for status in statuses), default=1),
        rounds=max((status.round for status in statuses), default=0),
        recipe={**proposal.recipe, "optimizer": proposal.optimizer, "loss": loss},
        metrics=metrics,
        request=request,
    )


def _weakest_protection(of_file: ModelPrivacy, statuses: Sequence[ProposalStatus]) -> ModelPrivacy:
    """Return the protection of the least protected owner. A model file only states that of the owner that saved it."""
    stated = [status.model_epsilon for status in statuses if status.model_epsilon is not None]
    if 0 in stated:
        return UNACCOUNTED
    of_run = [status.epsilon for status in statuses]
    return msgspec.structs.replace(of_file, epsilon=max([of_file.epsilon, *stated, *of_run]))


def _load_from_file(path: Path, spec: str | None, trained_on: str | None) -> _TrainedModel:
    """Load a model saved by `p2pfl start` or a simulation, with the metadata from its run folder."""
    if read_graph(path) is not None:
        raise UsageError(
            f"{path} is a model that has already been published. To see which members offer it, run: p2pfl model list"
        )
    facts = read_model_metadata(path)
    source = _check_source(path, facts, trained_on)
    run = OwnRun(path.absolute().parent.parent)
    has_run = all((run.folder / name).exists() for name in (RECIPE_FILE, SUMMARY_FILE))

    # Complete the model's metadata with its privacy guarantee and a description of its inputs.
    has_noise = run.recipe.network.privacy is not None if has_run else bool(source.run)
    privacy = model_privacy(facts, has_noise=has_noise)
    is_private = withholds_totals(source, privacy)
    if trained_on is not None:
        facts = msgspec.structs.replace(_describe_inputs(facts, trained_on, is_private), data=trained_on)
    facts = msgspec.structs.replace(facts, privacy=privacy or msgspec.UNSET)
    if not facts.input_shape or not facts.task:
        raise ModelError(f"{path} does not describe the model's inputs. Pass the training dataset with --data.")

    # Export the model as a safe graph.
    custom_model = build_model(spec, facts.input_shape, facts.outputs) if spec is not None else None
    module = load_model(path, custom_model)
    example = torch.zeros(2, *facts.input_shape)
    graph, weights = export(module, example)
    if is_private and trained_on is not None and facts.task == "classification" and not facts.labels:
        scores = SafeModule(graph, weights).eval()(example)  # the data would reveal how many classes occur in it
        if scores.ndim < 3:
            facts = msgspec.structs.replace(facts, outputs=max(2, scores[0].numel()))

    is_builtin_dataset = facts.data.partition(":")[0] in NAMES
    data = facts.data if is_builtin_dataset else ""  # never publish the path of private data
    trained = _TrainedModel(graph, weights, facts, data=data, rounds=facts.rounds_done, source=source)
    if not has_run:
        return trained
    return replace(
        trained,
        owners=int(run.summary.get("peers", 1)),
        rounds=int(run.summary.get("rounds", facts.rounds_done)),
        recipe=_settings_beyond_defaults(run.recipe.network),
        metrics={} if is_private else _final_metrics(run),
    )


def _check_source(path: Path, facts: ModelMetadata, trained_on: str | None) -> ReleaseSource:
    """Return the dataset and run of a model file, or raise `UsageError` if the release gate would never send it."""
    if trained_on:
        facts = msgspec.structs.replace(facts, data=name_of(trained_on))
    source = resolve_model_source(path, facts)
    store_row_hashes(source.data, spends=False)  # the data may be a copy of a dataset with a privacy budget
    refusal = model_refusal_reason(source, Ledger())
    if refusal:
        raise UsageError(refusal)
    return source


def _settings_beyond_defaults(recipe: NetworkRecipe) -> dict[str, Setting]:
    """Return the settings of a recipe that differ from the defaults."""
    defaults = msgspec.structs.asdict(NetworkRecipe())
    return {name: value for name, value in msgspec.structs.asdict(recipe).items() if value != defaults[name]}


def _final_metrics(run: OwnRun) -> dict[str, float]:
    """Return the accuracy and the loss in a run's summary, as far as it has them."""
    metrics = {}
    for name in ("accuracy", "loss"):
        value = run.summary.get(name)
        if isinstance(value, dict):  # the statistics over several peers
            value = value.get("mean")
        if value is not None:
            metrics[name] = value
    return metrics


def _describe_inputs(facts: ModelMetadata, trained_on: str, is_private: bool) -> ModelMetadata:
    """Return a model's metadata with the schema of a dataset. A private model gets nothing measured from the rows."""
    if is_private and facts.input_shape and facts.task:
        return facts
    data = load_data(trained_on)
    if is_private and data.measured:
        preparation = {} if "columns" in data.measured else data.preparation
        data = replace(data, labels=(), preparation=preparation)
    return msgspec.structs.replace(
        data.model_metadata(facts.model, facts.round),
        split=facts.split,
        provenance=facts.provenance,
        rare_categories=rare_categories(data) or msgspec.UNSET,
    )


def _public_metadata(trained: _TrainedModel) -> ModelMetadata:
    """Return the metadata for a published model file, without the peer's name, the data path and rare categories."""
    if (privacy := trained.facts.privacy) is not msgspec.UNSET:
        privacy = msgspec.structs.replace(privacy, epsilon=round_up_epsilon(privacy.epsilon))
    facts = without_rare_categories(trained.facts)
    return msgspec.structs.replace(facts, model="", network="", peer="", data=trained.data, privacy=privacy)


def _build_card(
    name: str, file: Path, trained: _TrainedModel, tags: Iterable[str] | None, description: str
) -> ModelCard:
    """Build the public catalog card of a model, raising `UsageError` if other members would reject it."""
    facts, content = trained.facts, file.read_bytes()
    if len(content) > MAX_MODEL_BYTES:
        raise UsageError(
            f"the model file has {len(content)} bytes, but other members accept at most {MAX_MODEL_BYTES} bytes"
        )
    card = {
        "owner": "",
        "name": name,
        "digest": hashlib.blake2b(content, digest_size=32).hexdigest(),
        "file_bytes": len(content),
        "graph": trained.graph.digest,
        "shape": facts.input_shape,
        "task": facts.task,
        "outputs": facts.outputs,
        "tags": normalize_tags(tags, name),
        "description": description,
        "labels": facts.labels if len(facts.labels) <= MAX_LABELS else (),
        "data": trained.data,
        "owners": trained.owners,
        "rounds": trained.rounds,
        "recipe": {
            key: setting[:MAX_SETTING_LENGTH] if isinstance(setting, str) else setting
            for key, setting in trained.recipe.items()
            if key not in MUTABLE_SETTINGS
        },
        "epsilon": round_up_epsilon(facts.protection.epsilon) if facts.protection else 0.0,
        "privacy": facts.protection.scope if facts.protection else "",
        "metrics": {key: float(f"{value:.1e}") for key, value in trained.metrics.items()},
    }
    try:
        return msgspec.convert(card, ModelCard).without_unissued_epsilon()
    except msgspec.ValidationError as error:
        problem, _, location = str(error).partition(" - at `$.")
        raise UsageError(
            f"the description of model {name!r} is invalid, and other members would reject it: {location.rstrip('`')}: "
            f"{problem}"
        ) from error


def owner_publish_refusal(request: TrainingRequest) -> str:
    """Return why this data owner may not publish the model trained for a request, or "" if it may."""
    if request.policy.model != "members":
        return (
            f"the policy of {request.dataset!r} released this model only to "
            f"{_AUDIENCE_DESCRIPTIONS[request.policy.model]}. To "
            'allow publishing the models of future requests, set model = "members" in the policy.'
        )
    if request.approval is None or request.approval.revoked:
        return "the approval of this training run was revoked, so its model cannot be published"
    return ""


def proposer_publish_refusal(answers: Iterable[OwnerReply]) -> str:
    """Return why the proposer may not publish a trained model, or "" if every owner allows publication."""
    unreachable_owners, restricting_owners = [], []
    for answer in answers:
        status = answer.standing
        if status.shared:
            continue
        if status.members or status.round:
            restricting_owners.append(answer.name)
        elif answer.asked and answer.unheard and status.state in ("waiting", "approved", "running"):
            unreachable_owners.append(answer.name)
    if restricting_owners:
        return (
            f"{', '.join(restricting_owners)} did not release the model to all members. Ask for a policy with model = "
            '"members", and propose the run again.'
        )
    if unreachable_owners:
        return (
            f"{', '.join(unreachable_owners)} may have contributed to the model but could not be reached. To refresh "
            "the status, run: p2pfl runs show ID"
        )
    return ""
