"""Builds a training proposal from a scientist's model, loss and settings, and tracks its progress."""

import hashlib
import secrets
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

import msgspec
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl.budget.module_origin import add_origin, check_may_leave, file_origin, module_provenance
from p2pfl.data.tables.declarations.column import Range
from p2pfl.errors import ModelError, ProposalWarning, RecipeError, SuspectData, UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import (
    DIFFERENCE_FIXES,
    coding_warnings,
    describe_renamed_classes,
    schema_differences,
)
from p2pfl.grid.catalog.schema_inference import Moments
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.node.session import Session
from p2pfl.grid.policy.proposal import SCHEMA_KEY, Proposal, pin_current_defaults
from p2pfl.grid.questions.found_datasets import FoundDatasets, search
from p2pfl.grid.training.auto_proposal import (
    DEFAULT_ROUNDS,
    choose_for_proposal,
    clip_to_recommend,
    clipping_bias,
    clipping_defaults,
)
from p2pfl.grid.training.common_schema import are_equivalent, compatible_schema
from p2pfl.grid.training.initial_weights import encode_weights
from p2pfl.grid.training.losses_and_optimizers import LOSSES, default_optimizer_and_settings, parse_optimizer_options
from p2pfl.grid.training.owner_questions import answer_owner
from p2pfl.grid.training.participation import describe_averaging, describe_participation, incomplete_report
from p2pfl.grid.training.run_records import FINAL_STATES, RunRecord, fetch_model, find_run, refresh_run
from p2pfl.grid.training.run_records import propose_to_owners as ask_owners
from p2pfl.grid.training.table_preprocessing import measure_moments
from p2pfl.grid.training.training_records import display_reason
from p2pfl.learning.models.graph_files import load_model
from p2pfl.learning.models.named import build_model
from p2pfl.learning.modules import module_on_cpu
from p2pfl.printable import format_names, without_period
from p2pfl.protocol.rounds.neighborhood import why_cannot_start
from p2pfl.recipe.from_settings import RequestedSettings, build_network_recipe
from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.recipe.read_options import option_entries
from p2pfl.safe_graph.export import export, export_loss
from p2pfl.storage.models.model_files import read_model_metadata
from p2pfl.telemetry.run_folder.outcome import Outcome
from p2pfl.types import AUTO, PeerId, Setting

Loss: TypeAlias = str | Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

_POLL_INTERVAL_S = 1.0
_LAST_REPORTS_TIMEOUT_S = 30.0  # an owner who resumed the run alone may never finish


class ProposedRun:
    """A handle to a training run that was proposed to data owners.

    Use `Network.run` to get the handle again after your program restarts.

    Attributes:
        id: The run ID, which is the same on all nodes. A unique prefix of it also identifies the run.
        choices: The model, optimizer and settings that were proposed for the model "auto". For another model, the
            clipping norm and learning rate that were chosen for a private table. Empty in a handle from
            `Network.run`.
    """

    def __init__(self, session: Session, run: RunRecord, model: nn.Module | None = None) -> None:
        self.id = run.id
        self.choices: Mapping[str, Setting] = {}
        self._session = session
        self._record = run
        self._model = model

    @property
    def state(self) -> str:
        """The overall state of the run: waiting, denied, approved, running, done, incomplete or failed.

        A run is incomplete if it has ended, but the owners did not average their models into a joint model.
        """
        return self.refresh().state

    @property
    def metrics(self) -> Mapping[str, float]:
        """The test metrics that the owners disclose after the last round, averaged over the owners."""
        return self.refresh().metrics

    @property
    def outcome(self) -> Outcome:
        """Why the run ended, who took part, and the scores that the owners disclose for their own final models."""
        return self.refresh().outcome

    @property
    def metric_owners(self) -> Mapping[str, int]:
        """The number of owners that each value in `metrics` is averaged over."""
        return self.refresh().metric_owners

    @property
    def averaged_with(self) -> dict[str, dict[str, int] | None]:
        """For each owner, the number of rounds in which it averaged with each other owner's model.

        The value is None for an owner who does not report these counts.
        """
        run = self.refresh()
        return {run.names[answer.owner]: run.averaged_with(answer) for answer in run.answers}

    @property
    def questions(self) -> dict[str, str]:
        """The open questions that owners have asked about the proposal, by owner name. Reply with `answer`."""
        return self.refresh().questions

    def answer(self, text: str, owner: str | None = None) -> None:
        """Answer a question that a data owner has asked about this proposal.

        Args:
            text: The answer.
            owner: The owner's name as in `questions`. May be None if only one owner has a question.

        Raises:
            UsageError: If there is no open question, `owner` is ambiguous, or the text is empty or too long.
            Denied: If the owner has since asked a different question or has already decided.
            NetworkError: If the owner is unreachable.
        """
        node = self._session.node
        if not self._record.questions:
            self.refresh()
        self._record = self._session.run_coroutine(lambda: answer_owner(node, self._record, text, owner))

    def refresh(self) -> RunRecord:
        """Request the current status from each owner, and return the updated run record."""
        node = self._session.node
        self._record = self._session.run_coroutine(lambda: refresh_run(node, self._record))
        return self._record

    def wait(self, timeout_s: float | None = None) -> "ProposedRun":
        """Block until the training run has ended, and return this handle.

        Waiting is optional, because the training continues even if this program exits. A warning is issued as soon as
        an owner reports that the model will state no epsilon.

        Args:
            timeout_s: The maximum time to wait, in seconds. None waits indefinitely.

        Raises:
            TimeoutError: If the run has not ended in time. Use `Network.run` to get it again later.
            UsageError: If the run failed, was denied or is incomplete. The message gives each owner's reason.
        """
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        has_warned = False
        while True:
            run = self.refresh()
            if run.epsilon_warning and not has_warned:
                warnings.warn(run.epsilon_warning, ProposalWarning, stacklevel=2)
                has_warned = True
            if run.state in FINAL_STATES:
                break
            if deadline is not None and time.monotonic() > deadline:
                raise TimeoutError(
                    f"timed out waiting for run {self.id[:8]} (state: {run.state}){_participation_suffix(run)}"
                )
            time.sleep(_POLL_INTERVAL_S)
        run = self.wait_for_last_reports(deadline)
        if run.state == "incomplete":
            raise UsageError(incomplete_report(run))
        if run.state != "done":
            reasons = "\n".join(
                f"{answer.name}: {display_reason(answer.standing.why) or answer.standing.state}"
                for answer in run.answers
            )
            raise UsageError(
                f"run {self.id[:8]} {'was denied' if run.state == 'denied' else run.state}"
                f"{_participation_suffix(run)}\n{reasons}"
            )
        return self

    def wait_for_last_reports(self, deadline: float | None = None) -> RunRecord:
        """Wait for the owners who finish a little after the first, so that the scores include theirs."""
        last_poll = time.monotonic() + _LAST_REPORTS_TIMEOUT_S
        if deadline is not None:
            last_poll = min(last_poll, deadline)
        while any(answer.is_training for answer in self._record.answers) and time.monotonic() < last_poll:
            time.sleep(_POLL_INTERVAL_S)
            self.refresh()
        return self._record

    def fetch(self) -> Path:
        """Download the trained model file and return its path, or raise `UsageError` if no owner sends it."""
        node = self._session.node
        if self._record.state not in FINAL_STATES and not self._record.model_path.exists():
            self.refresh()  # the owners' reports determine which model is best
        return self._session.run_coroutine(lambda: fetch_model(node, self._record))

    def model(self) -> nn.Module:
        """Download the trained weights and return the proposed module with these weights loaded.

        If this handle was obtained with `Network.run`, an equivalent module is built instead. A warning is issued if
        the run is incomplete.

        Raises:
            UsageError: If no owner sends the model.
        """
        path = self.fetch()
        if self._record.state == "incomplete":
            warnings.warn(incomplete_report(self._record), stacklevel=2)
        if self._model is None:
            return load_model(path)
        add_origin(self._model, file_origin(path, read_model_metadata(path)))
        return _load_parameters(self._model, load_file(path))

    def __repr__(self) -> str:
        detail = describe_participation(self._record)
        lines = [
            f"run {self.id[:8]} ({self._record.proposal.name}): "
            f"{self._record.state}{f' ({without_period(detail)})' if detail else ''}"
        ]
        for reply in self._record.answers:
            status = reply.standing
            detail = (
                f"{status.round} of {status.rounds} rounds done"
                if status.state == "running"
                else display_reason(status.why)
            )
            status_text = (
                f"{status.state}{f' ({without_period(detail)})' if detail else ''}"
                if reply.asked
                else "proposal not delivered yet"
            )
            averaging = describe_averaging(self._record, reply)
            lines.append(f"  {reply.name}, {reply.dataset}: {status_text}{f'; {averaging}' if averaging else ''}")
        if warning := self._record.epsilon_warning:
            lines.append(f"warning: {warning}")
        return "\n".join(lines)


def _participation_suffix(run: RunRecord) -> str:
    participation = describe_participation(run)  # empty for a run with a single owner
    return f": {participation}" if participation else ""


def propose(
    session: Session,
    model: nn.Module | str,
    loss: Loss | None,
    data: str | FoundDatasets,
    *,
    rounds: int | str,
    name: str,
    purpose: str,
    optimizer: str | None,
    ranges: Mapping[str, Range],
    settings: Mapping[str, Setting | None],
) -> ProposedRun:
    """Build a training proposal and send it to the owners of the selected datasets. See `Network.propose`."""
    if isinstance(model, nn.Module):
        check_may_leave(module_provenance(model))

    # Select one dataset per owner.
    if isinstance(data, str):
        matches = search(session, data)
    else:
        matches = data
        data = ", ".join(sorted({entry.name for entry in matches}))
    confirmed_classes = option_entries(settings.get("classes") or ())
    settings = {name: value for name, value in settings.items() if name != "classes"}  # the schema has the classes
    online, entries, schema = _select_datasets(session, matches, data, confirmed_classes)
    chosen = _largest_per_owner(entries)

    # Fill in the automatic choices and the defaults, and validate the settings.
    explicit_settings: Mapping[str, Setting] = {key: value for key, value in settings.items() if value is not None}
    if optimizer is not None:
        parse_optimizer_options(optimizer)
    is_automatic = model == AUTO
    if is_automatic:
        model, optimizer, explicit_settings = choose_for_proposal(schema, chosen, optimizer, explicit_settings)
    elif optimizer is None:
        optimizer, explicit_settings = default_optimizer_and_settings(schema, explicit_settings)
    clipping = {} if is_automatic else clipping_defaults(schema, optimizer, explicit_settings)
    explicit_settings = {**explicit_settings, **clipping}
    if rounds == AUTO:
        rounds = DEFAULT_ROUNDS
    run_settings = _check_run_settings(explicit_settings, rounds, data, chosen)
    if not are_equivalent([entry.schema for entry in entries]):
        run_settings[SCHEMA_KEY] = msgspec.json.encode(schema).decode()

    # Build the model and the proposal.
    model_name = ""
    if isinstance(model, str):
        model_name = model
        model = build_model(model, schema.shape, schema.outputs, int(run_settings.get("seed") or 0))
    default_name = model_name or type(model).__name__
    node = session.node
    is_private = bool(run_settings.get("epsilon") or run_settings.get("noise"))
    moments = session.run_coroutine(
        lambda: measure_moments(node, _largest_per_owner(online), schema, ranges, is_private=is_private)
    )
    proposal, weights = build_proposal(
        model,
        loss,
        schema,
        owners=tuple(entry.owner for entry in chosen),
        moments=moments,
        model_name=model_name,
        name=name or default_name,
        purpose=purpose,
        data=data,
        optimizer=optimizer,
        settings=run_settings,
    )
    clip = clip_to_recommend(schema, run_settings)
    if clip:
        warnings.warn(_clipping_warning(schema, clip, is_private=is_private), ProposalWarning, stacklevel=4)

    record = session.run_coroutine(lambda: ask_owners(node, proposal, weights, chosen))
    run = ProposedRun(session, record, model)
    run.choices = clipping
    if is_automatic:
        run.choices = {"model": default_name, "optimizer": optimizer, "rounds": rounds, **explicit_settings}
    return run


def _check_run_settings(
    explicit: Mapping[str, Setting], rounds: int | str, data: str, owners: list[DatasetCard]
) -> dict[str, Setting]:
    """Validate a scientist's settings, and return them with the rounds and the number of owners to start with."""
    with_defaults = {"min_peers": min(2, len(owners)), **explicit}
    settings = pin_current_defaults(RequestedSettings.from_arguments(rounds=rounds, **with_defaults).settings)
    min_owners = int(settings["min_peers"])
    if min_owners > len(owners):
        raise UsageError(_too_few_owners_message(min_owners, data, owners))
    if settings.get("secure"):
        most_owners = int(explicit.get("min_peers", len(owners)))
        settings["min_peers"] = fewest_secure_owners(settings, most_owners)
    return settings


def build_proposal(
    model: nn.Module,
    loss: Loss | None,
    schema: Schema,
    *,
    owners: tuple[PeerId, ...],
    name: str = "",
    purpose: str = "",
    data: str = "",
    optimizer: str = "sgd",
    settings: Mapping[str, Setting],
    moments: Mapping[str, Moments] | None = None,
    model_name: str = "",
) -> tuple[Proposal, bytes]:
    """Export a model and loss for a dataset schema, and return the proposal with its serialized weights.

    Args:
        model_name: The name that the model has just been built from, if any.

    Raises:
        ModelError: If the model does not fit the data, or the model or loss uses an unsupported operation.
        RecipeError: If the loss name is unknown.
    """
    model = module_on_cpu(model)
    example = torch.zeros(2, *schema.shape)
    try:
        with torch.no_grad():
            outputs = model(example)
    except (RuntimeError, IndexError) as error:  # PyTorch raises these for mismatched shapes
        raise ModelError(
            f"the model does not accept samples of shape {list(schema.shape)}: {str(error).splitlines()[0]}"
        ) from error
    graph, weights = export(model, example)
    expected_shape = (2, schema.outputs)
    if schema.labels and tuple(outputs.shape) != expected_shape:
        raise ModelError(
            f"the model's output has shape {list(outputs.shape[1:])} per sample, but the dataset has "
            f"{expected_shape[1]} classes. Give the model one output per class."
        )
    if loss is None:
        loss = "cross-entropy" if schema.labels else "mean-squared-error"
    if isinstance(loss, str) and loss not in LOSSES:
        raise RecipeError(f"unknown loss {loss!r}. Choose one of {', '.join(LOSSES)}, or pass a function.")
    encoded_weights = encode_weights(weights, model_name)
    proposal = Proposal(
        name=name,
        purpose=purpose,
        data=data,
        graph=graph.to_json(),
        weights=hashlib.blake2b(encoded_weights, digest_size=32).hexdigest(),
        weights_bytes=len(encoded_weights),
        loss=loss if isinstance(loss, str) else export_loss(loss).to_json().decode(),
        optimizer=optimizer,
        settings=dict(settings),
        moments=dict(moments or {}),
        owners=owners,
        nonce=secrets.token_bytes(16),
    )
    return proposal, encoded_weights


def get_proposed_run(session: Session, id: str) -> ProposedRun:
    """Return the handle of a previously proposed training run. See `Network.run`."""
    run = find_run(id)
    if run.network != session.node.network:
        raise UsageError(
            f"run {id} was proposed in network {run.network!r}. Connect with p2pfl.connect({run.network!r})."
        )
    if run.scientist != session.node.name:
        raise UsageError(f"run {id} was proposed under the name {run.scientist}. Connect with name={run.scientist!r}.")
    return ProposedRun(session, run)


def _select_datasets(
    session: Session, matches: FoundDatasets, data: str, confirmed_classes: Sequence[str] = ()
) -> tuple[list[DatasetCard], list[DatasetCard], Schema]:
    """Select the datasets for a proposal from search results, and return a schema that covers them.

    Returns:
        The datasets of online owners, the same list extended by compatible datasets of offline owners, and the schema.

    Raises:
        UsageError: If no online owner has a matching dataset, or the datasets are incompatible.
    """
    if not matches:
        raise UsageError(matches.advice or f"no owner publishes a dataset that matches {data!r}")
    online = [entry for entry in matches if entry.owner not in matches.away]
    if not online:
        raise UsageError(
            f"the owners of {data!r} in network {session.node.network!r} are unreachable. Propose the training again "
            "once they are running 'p2pfl serve'."
        )
    schema = compatible_schema(online)
    if schema is None:
        difference_lines = "\n".join(schema_differences(online))
        raise UsageError(
            "the datasets differ, so one model cannot be trained on all of them. Select only some of them, or ask "
            f"their owners to match them. {DIFFERENCE_FIXES} The differences are:\n{difference_lines}"
        )
    entries = online
    for entry in matches:
        if entry.owner in matches.away and (merged := compatible_schema([*entries, entry])) is not None:
            entries, schema = [*entries, entry], merged
    if renamed := describe_renamed_classes(entries, confirmed_classes):
        raise UsageError(renamed)
    for warning in coding_warnings(entries, [column.name for column in schema.columns]):
        warnings.warn(warning, SuspectData, stacklevel=5)
    return online, entries, schema


def _clipping_warning(schema: Schema, clip: float, *, is_private: bool) -> str:
    """Return the warning about a proposal whose clipping norm is below `clip`."""
    fix = f"set clip to {clip:g}"
    if not is_private:
        fix = f"train with an epsilon, or set clip to {clip:g} if the owners' policies allow that"
    return f"{clipping_bias(schema)}, because the owners clip each row's gradient. To avoid that, {fix}."


def fewest_secure_owners(settings: Mapping[str, Setting], most_owners: int) -> int:
    """Return the fewest owners, from `min_peers` to `most_owners`, with which a secure run can start.

    Raises:
        UsageError: If it cannot start with any of these numbers.
    """
    recipe = build_network_recipe(settings)
    rules = build_protocol_rules(recipe)
    problem = ""
    for owners in range(recipe.min_peers, most_owners + 1):
        problem = why_cannot_start(rules, owners, 0, peers_flag="--owners")
        if not problem:
            return owners
    raise UsageError(problem)


def _too_few_owners_message(min_owners: int, data: str, owners: list[DatasetCard]) -> str:
    """Return the error message for a training that requires more owners than are available."""
    names = format_names([entry.owner_name or entry.owner[:8] for entry in owners])
    return (
        f"the training needs {min_owners} owners to start, but only {len(owners)} publish {data!r} ({names}). Use "
        f"--owners {len(owners)} (min_peers={len(owners)} in Python), or propose it again when there are more owners."
    )


def _largest_per_owner(entries: list[DatasetCard]) -> list[DatasetCard]:
    """Select the largest dataset of each owner, because an owner trains on only one dataset per run."""
    largest: dict[str, DatasetCard] = {}
    for entry in sorted(entries, key=lambda entry: entry.samples):
        largest[entry.owner] = entry
    return list(largest.values())


def _load_parameters(model: nn.Module, trained: Mapping[str, torch.Tensor]) -> nn.Module:
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if name in trained:
                parameter.copy_(trained[name])
    return model.eval()
