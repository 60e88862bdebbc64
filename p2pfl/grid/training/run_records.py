"""Sends training proposals to data owners and stores their status on disk, so that runs outlive the program.

proposals/ID/run.json              the proposal and the latest status of each owner
proposals/ID/weights.safetensors   the initial weights
proposals/ID/model.safetensors     the trained model, once it has been downloaded
proposals/ID/model_owner.txt       the ID of the owner who sent the trained model
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

from p2pfl.errors import Denied, NetworkError, P2pflError, UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.messages.training import Ask, Hand, ProposalStatus, Propose
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.not_found import check_not_banned
from p2pfl.grid.policy.owner_errors import OwnersRefused
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.training.contributions import Contributions
from p2pfl.grid.training.scores import pool_scores
from p2pfl.grid.training.training_records import DIVERGED, ENDED_BEFORE_DECISION, ENDED_BEFORE_JOINING, display_reason
from p2pfl.printable import format_names
from p2pfl.reasons import explain_reason
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import explain_write_errors, home
from p2pfl.storage.files.json_file import JsonFile, read_json_files
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE
from p2pfl.storage.files.temporaries import temporary_path
from p2pfl.telemetry.run_folder.endings import End
from p2pfl.telemetry.run_folder.outcome import Outcome, Participant, SavedModel, choose_metric
from p2pfl.types import PeerId

State: TypeAlias = Literal["waiting", "denied", "approved", "running", "done", "incomplete", "failed"]
_PROPOSE_TIMEOUT_S = 660.0  # time allowed for an owner's node to check a large model
_STATUS_TIMEOUT_S = 5.0
_CONNECT_TIMEOUT_S = 3.0  # time allowed for the first connection to an owner
_RECONNECT_TIMEOUT_S = 0.5  # time allowed for reconnecting to an offline owner during each status refresh
_DOWNLOAD_TIMEOUT_S = 300.0
TRAINED_STATES = ("done", "incomplete")  # states in which a trained model exists
FINAL_STATES = (*TRAINED_STATES, "denied", "failed")
_CHECK_FAILED_REASONS = ("not ready", "broke down", "data changed")  # the owner's node could not check the proposal
# The state of a run is the first state in this list that any owner reports.
_ENDS: dict[State, End] = {"done": "completed", "incomplete": "failed", "failed": "failed", "denied": "failed"}
_STATE_PRIORITY: tuple[State, ...] = ("done", "running", "approved", "waiting", "failed", "denied")
OWNER_BANNED = "the owner is banned from the network"
_UNSENT_STATUS = ProposalStatus(state="waiting")


class OwnerReply(msgspec.Struct, frozen=True, kw_only=True):
    """The latest status of a proposal at one data owner, as known to the scientist.

    Attributes:
        dataset: The name of the owner's dataset.
        standing: The status that the owner last reported.
        unheard: The reason why the last attempt to contact the owner failed, or "" if it succeeded.
        asked: Whether the owner has received the proposal. If not, `refresh_run` sends it when the owner is online.
    """

    owner: PeerId
    name: str
    dataset: str
    standing: ProposalStatus
    unheard: str = ""
    asked: bool = True

    @property
    def has_dropped_out(self) -> bool:
        """Whether the owner denied the proposal or failed, other than by missing a run that had already ended."""
        return self.standing.state in ("denied", "failed") and self.standing.why not in (
            ENDED_BEFORE_JOINING,
            ENDED_BEFORE_DECISION,
        )

    @property
    def lacks_epsilon(self) -> bool:
        """Whether the owner's model has no epsilon despite the noise."""
        return self.standing.lacks_epsilon or (self.standing.state == "done" and self.standing.model_epsilon == 0)

    @property
    def is_training(self) -> bool:
        """Whether the owner is reachable and still training."""
        return self.standing.state == "running" and not self.unheard


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The scientist's persistent record of a proposed training run.

    Attributes:
        id: The run ID, which is also the request ID at each owner.
        network: The name of the network.
        scientist: The name of the node that proposed the run. Only that node can request the trained model.
        proposal: The proposal that was sent to the owners.
        answers: The latest status of each owner.
    """

    id: str
    network: str
    scientist: str
    proposal: Proposal
    answers: tuple[OwnerReply, ...]

    @property
    def needed(self) -> int:
        """The number of owners who must approve the proposal and be online before training starts."""
        return int(self.proposal.settings.get("min_peers") or 1)

    @property
    def possible(self) -> int:
        """The number of owners who can still take part, because they have neither denied the run nor failed."""
        return sum(not answer.has_dropped_out for answer in self.answers)

    @property
    def state(self) -> State:
        """The overall state of the run, combined from the states of all owners.

        Unreachable owners are only considered if the run was denied or has failed at all other owners. The run also
        ends if fewer owners remain than are needed to start. It is incomplete if the owners split into separate groups,
        or if an owner who trained is missing from the final model (see `Contributions`).
        """
        state = _combined_state(answer for answer in self.answers if not answer.unheard)
        if state in ("denied", "failed"):
            state = _combined_state(self.answers)  # an offline owner may still take part
        if state == "failed":
            state = _combined_state([answer for answer in self.answers if answer.has_dropped_out] or self.answers)
        if state in ("waiting", "approved") and self.possible < self.needed:
            return "denied" if any(answer.standing.state == "denied" for answer in self.answers) else "failed"
        if state == "done" and not self.contributions.is_complete(self.needed, self.model_owner):
            # The final reports of the owners who are still training can change the result.
            return "running" if any(reply.is_training for reply in self.answers) else "incomplete"
        return state

    @property
    def contributions(self) -> Contributions:
        """The graph of which owners contributed to which owner's model."""
        statuses = {answer.owner: answer.standing for answer in self.answers}
        away = {answer.owner for answer in self.answers if answer.unheard}
        return Contributions(statuses, away, self.proposal.settings)

    @property
    def names(self) -> dict[PeerId, str]:
        """The display name of each owner by ID, with an ID prefix appended to duplicate names."""
        counts = Counter(answer.name for answer in self.answers)
        return {
            reply.owner: reply.name if counts[reply.name] == 1 else f"{reply.name} ({reply.owner[:8]})"
            for reply in self.answers
        }

    @property
    def questions(self) -> dict[str, str]:
        """The open questions that owners have asked about the proposal, by the owner's name in `names`."""
        return {self.names[reply.owner]: reply.standing.question for reply in self.answers if reply.standing.question}

    @property
    def epsilon_warning(self) -> str:
        """A warning that names the owners for whom the model states no epsilon despite the noise, or ""."""
        answers = (answer for answer in self.answers if not answer.has_dropped_out)
        names = [self.names[answer.owner] for answer in answers if answer.lacks_epsilon]
        if not names:
            return ""
        return (
            f"the model has no epsilon for the rows of {format_names(names, conjunction='and')}. These rows were used "
            "in training without a guarantee, which the initial weights may contain. To get an epsilon, propose a "
            "built-in model, such as auto, without a loss of your own."
        )

    @property
    def metrics(self) -> dict[str, float]:
        """The test metrics that the owners disclose, averaged over the owners."""
        return {name: score.mean for name, score in sorted(self.outcome.scores.items())}

    @property
    def outcome(self) -> Outcome:
        """The outcome as far as the owners disclose it. Each score is of an owner's own final model, with noise."""
        statuses = {self.names[answer.owner]: answer.standing for answer in self.answers}
        rounds = max((status.round for status in statuses.values()), default=0)
        planned = max((status.rounds for status in statuses.values()), default=0)
        scores = pool_scores([status.metrics for status in statuses.values()])
        has_model = any(status.state == "done" or status.metrics for status in statuses.values())
        end = _ENDS.get(self.state, "unfinished")
        failure_reason = self.state if end == "failed" else ""
        metric = choose_metric(scores)
        saved_model = SavedModel("own", rounds, scores) if has_model else None
        participants = tuple(Participant(name, status.round) for name, status in statuses.items() if status.round)
        outcome = Outcome(end, failure_reason, rounds, planned or None, metric, saved_model, participants=participants)
        if end == "failed" and any(status.why == DIVERGED for status in statuses.values()):
            return msgspec.structs.replace(outcome, end="diverged", reason=DIVERGED, reason_code="diverged")
        return outcome

    @property
    def metric_owners(self) -> dict[str, int]:
        """The number of owners that each value in `metrics` is averaged over."""
        return dict(Counter(name for answer in self.answers for name in pool_scores([answer.standing.metrics])))

    @property
    def model_owner(self) -> PeerId | None:
        """The owner whose model was downloaded, or None if there was no download or the owner was not recorded."""
        try:
            owner = (_run_folder(self.id) / "model_owner.txt").read_text(encoding="utf-8", errors="replace")
        except OSError:
            return None
        return owner if self.model_path.exists() and any(reply.owner == owner for reply in self.answers) else None

    @property
    def model_path(self) -> Path:
        """The path of the downloaded trained model, which may not exist yet."""
        return _run_folder(self.id) / "model.safetensors"

    @property
    def weights_path(self) -> Path:
        """The path of the initial weights, which include the constant tensors that owners omit from a trained model."""
        return _run_folder(self.id) / "weights.safetensors"

    def averaged_with(self, answer: OwnerReply) -> dict[str, int] | None:
        """Return the number of rounds that an owner averaged with each partner, by name, or None if unreported."""
        averaged = answer.standing.averaged
        if averaged is None:
            return None
        return {name: averaged[owner].rounds for owner, name in self.names.items() if owner in averaged}

    def save(self) -> None:
        """Write the run record to disk, raising `UsageError` if that fails."""
        JsonFile(_run_folder(self.id) / "run.json", RunRecord).write(self)


def read_run_records() -> list[RunRecord]:
    """Return all runs proposed from this machine, newest first. Raises `UsageError` if a record is corrupt."""
    paths = sorted((home() / "proposals").glob("*/run.json"), key=lambda path: -path.stat().st_ctime)
    return read_json_files(paths, RunRecord)


def matching_runs(text: str) -> list[RunRecord]:
    """Return the newest proposed run with the given ID or name, or else those whose ID starts with the text."""
    records = read_run_records()
    exact = [run for run in records if text in (run.id, run.proposal.name)]
    return exact[:1] or [run for run in records if len(text) >= 4 and run.id.startswith(text.lower())]


def find_run(text: str) -> RunRecord:
    """Return the proposed run with the given ID, unique ID prefix or name, or raise `UsageError`."""
    matches = matching_runs(text)
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise UsageError(
            f"{text!r} is ambiguous: it matches the runs {' and '.join(run.id[:12] for run in matches)}. Use more "
            "characters of the ID."
        )
    raise UsageError(f"no run {text!r} was proposed from this machine. To list the proposed runs, use 'p2pfl runs'.")


async def propose_to_owners(
    node: GridNode, proposal: Proposal, weights: bytes, entries: Sequence[DatasetCard]
) -> RunRecord:
    """Send a training proposal to the owners of the given datasets concurrently, and save the run record.

    Offline owners receive the proposal later, from `refresh_run`.

    Raises:
        UsageError: If every owner rejects the proposal or is unreachable. The message gives each owner's reason.
    """

    async def send(entry: DatasetCard) -> OwnerReply:
        name = entry.owner_name or entry.owner[:8]
        initial_reply = OwnerReply(
            owner=entry.owner, name=name, dataset=entry.name, standing=_UNSENT_STATUS, asked=False
        )
        return await _send_proposal(node, proposal, lambda: weights, initial_reply, _CONNECT_TIMEOUT_S)

    answers = await asyncio.gather(*map(send, entries))
    if all(answer.standing.state in ("denied", "failed") or not answer.asked for answer in answers):
        reasons = [(answer.name, answer.unheard or display_reason(answer.standing.why)) for answer in answers]
        raise OwnersRefused("no owner accepted the proposal:", reasons)
    run = RunRecord(
        id=proposal.request_id(node.id),
        network=node.network,
        scientist=node.name,
        proposal=proposal,
        answers=tuple(answers),
    )
    run.save()
    with explain_write_errors(run.weights_path):
        atomic_files.write(run.weights_path, weights, mode=PRIVATE_FILE_MODE)
    return run


async def _send_proposal(
    node: GridNode, proposal: Proposal, get_weights: Callable[[], bytes], answer: OwnerReply, connect_timeout_s: float
) -> OwnerReply:
    """Send a training proposal to one owner if it is reachable, and return the owner's updated status."""
    if not await node.try_connect(answer.owner, connect_timeout_s):
        return msgspec.structs.replace(answer, unheard="the owner is offline")
    try:
        status = await node.ask(
            answer.owner, Propose(proposal, answer.dataset, get_weights()), timeout_s=_PROPOSE_TIMEOUT_S
        )
    except Denied as error:
        if error.reason == "unknown request":  # the owner's node is still starting
            return msgspec.structs.replace(answer, unheard="the owner's node is not ready yet")
        state: Literal["failed", "denied"] = "failed" if error.reason in _CHECK_FAILED_REASONS else "denied"
        status = ProposalStatus(state=state, why=error.detail or explain_reason(error.reason))
    except (NetworkError, UsageError) as error:  # UsageError: the weights file is missing; other owners still train
        return msgspec.structs.replace(answer, unheard=str(error))
    return msgspec.structs.replace(answer, standing=_normalize_status(status), unheard="", asked=True)


async def refresh_run(node: GridNode, run: RunRecord) -> RunRecord:
    """Update a run record with each owner's current status, and send the proposal to owners who were offline.

    Raises:
        UsageError: If the record cannot be written.
        NetworkError: If this machine is banned, which ends an unfinished run.
    """
    has_ended = run.state in TRAINED_STATES

    async def poll_owner(answer: OwnerReply, has_ended: bool = has_ended) -> OwnerReply:
        """Return an owner's updated reply. If the request fails, keep its last known status."""
        if answer.standing.state in ("denied", "failed") and not answer.standing.rounds:
            return answer  # the owner did not store the proposal
        if answer.owner in node.banned and answer.standing.state not in FINAL_STATES:  # it will never report again
            status = msgspec.structs.replace(answer.standing, state="failed", why=OWNER_BANNED, question="")
            return msgspec.structs.replace(answer, standing=status, unheard="")
        if not answer.asked:
            if has_ended:
                return answer
            return await _send_proposal(node, run.proposal, lambda: _read_weights(run), answer, _RECONNECT_TIMEOUT_S)
        try:
            status = await node.ask(answer.owner, Ask(run.id, has_ended), timeout_s=_STATUS_TIMEOUT_S)
        except P2pflError as error:
            if answer.standing.state in FINAL_STATES:
                return answer
            return msgspec.structs.replace(answer, unheard=str(error))
        return msgspec.structs.replace(answer, standing=_normalize_status(status), unheard="")

    answers = tuple(await asyncio.gather(*map(poll_owner, run.answers)))
    if msgspec.structs.replace(run, answers=answers).state in FINAL_STATES:  # notify the owners who are still waiting
        pending = [other for other in answers if other.standing.state in ("waiting", "approved") and not other.unheard]
        replies = await asyncio.gather(*(poll_owner(answer, has_ended=True) for answer in pending))
        notified = {reply.owner: reply for reply in replies}
        answers = tuple(notified.get(answer.owner, answer) for answer in answers)

    if answers != run.answers:
        run = msgspec.structs.replace(run, answers=answers)
        run.save()
    if run.state not in FINAL_STATES:
        check_not_banned(node)
    return run


def _normalize_status(status: ProposalStatus) -> ProposalStatus:
    """Change the state "running" to "approved" if the owner is still waiting for other owners to join."""
    has_started = status.state != "running" or status.members or status.round
    return status if has_started else msgspec.structs.replace(status, state="approved")


def _read_weights(run: RunRecord) -> bytes:
    try:
        return run.weights_path.read_bytes()
    except OSError as error:
        raise UsageError(
            f"cannot read the initial weights {run.weights_path} ({error.strerror}). Propose the training again."
        ) from error


def _combined_state(answers: Iterable[OwnerReply]) -> State:
    states = {answer.standing.state for answer in answers}
    return next((state for state in _STATE_PRIORITY if state in states), "denied")


async def fetch_model(node: GridNode, run: RunRecord) -> Path:
    """Download a run's trained model and return its path, trying the models with the most contributors first.

    Raises:
        UsageError: If no owner sends the model. The message gives each owner's reason.
    """
    if run.model_path.exists():
        return run.model_path
    reasons, contributions = [], run.contributions
    best_first = sorted(
        run.answers,
        key=lambda candidate: (
            not candidate.standing.model_bytes,
            len(contributions.missing_contributors(candidate.owner)),
        ),
    )
    for answer in best_first:
        if answer.standing.state == "denied" or not answer.asked:
            continue
        try:
            file = await node.ask(answer.owner, Hand(run.id), timeout_s=_DOWNLOAD_TIMEOUT_S)
            await asyncio.to_thread(_save_model, run, file, answer.owner)
        except P2pflError as error:
            reasons.append(f"{answer.name}: {error}")
            continue
        return run.model_path
    raise UsageError(f"no owner sent the trained model for run {run.id[:8]}:\n" + "\n".join(reasons))


def _save_model(run: RunRecord, file: bytes, owner: PeerId) -> None:
    """Save a downloaded model together with its graph, so that it can be loaded without its author's code.

    Raises:
        ModelError: If the received file does not match the proposed model.
        UsageError: If the model cannot be written.
    """
    from p2pfl.learning.models.graph_files import join_weights, write_model
    from p2pfl.safe_graph.graph import SafeGraph
    from p2pfl.storage.models.model_files import read_model_metadata

    graph = SafeGraph.of_json(run.proposal.graph)
    with explain_write_errors(run.model_path), temporary_path(run.model_path) as folder:
        folder.mkdir(mode=0o700)
        received = folder / "received.safetensors"
        received.write_bytes(file)
        atomic_files.write(run.model_path.with_name("model_owner.txt"), owner.encode(), mode=PRIVATE_FILE_MODE)
        write_model(
            run.model_path, graph, join_weights(received, graph, run.weights_path), read_model_metadata(received)
        )


def _run_folder(id: str) -> Path:
    return home() / "proposals" / id
