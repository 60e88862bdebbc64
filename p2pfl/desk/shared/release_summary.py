"""Summarizes the release log in sentences: the data released, its recipients and its privacy protection."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.budget.runs import RunReleaseSummary
from p2pfl.grid.catalog.published_datasets import read_published_datasets
from p2pfl.grid.policy.queue import TrainingRequest
from p2pfl.grid.policy.release_counts import count_releases
from p2pfl.migrations.run_logs import is_statistics_query
from p2pfl.printable import pluralize, printable
from p2pfl.storage.keys.known_peers import known_peer_names
from p2pfl.types import PeerId

_MAX_LISTED = 4  # names or column selections listed per sentence
_YES_NO = {True: "yes", False: "no"}
_PRETRAINED_NOTE = "The run started from a model file, whose contents are not covered by this epsilon"
_METADATA_KINDS = ("schema", "scales", "validation", "scores")

EpsilonLookup: TypeAlias = Callable[[str], float]  # maps a run ID to its epsilon in the privacy ledger


class ReleaseSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of the data released for one request, run or saved model, or for one scientist's queries.

    Attributes:
        id: The ID of the request or run, or "" for the other kinds.
        data: The dataset's name in the privacy ledger.
        what: The released content, such as "a model trained on scans for 20 rounds".
        to: The recipients, such as "ben and cleo, who trained with you; sofia, who proposed the training".
        hidden: A description of how individual rows are protected, if at all.
        notes: Additional sentences about indirect recipients and other released data.
        epsilon: The privacy budget spent, or None if no noise was added.
        first: The time of the first release, as a Unix timestamp.
        last: The time of the last release, as a Unix timestamp.
    """

    kind: Literal["training", "run", "model", "answers", "description"]
    id: str = ""
    data: str
    what: str
    to: str
    hidden: str
    notes: tuple[str, ...] = ()
    epsilon: float | None = None
    first: float
    last: float

    @property
    def is_unprotected_model(self) -> bool:
        """Whether models were released without noise that is recorded in the privacy ledger."""
        return self.kind in ("training", "run", "model") and self.epsilon is None

    def __str__(self) -> str:
        return ". ".join((f"{self.what} was sent to {self.to} ({self.hidden})", *self.notes))


class DisplayNames:
    """A lookup table for the display names of peers and datasets."""

    def __init__(self, peers: Mapping[PeerId, str], data: Mapping[str, str]) -> None:
        """Store the peer names by ID, and the published dataset names by their name in the privacy ledger."""
        self._peers = peers
        self._data = data

    def peer(self, peer: PeerId) -> str:
        """Return a peer's name, or a prefix of its ID if the name is unknown."""
        return printable(self._peers.get(peer, "")) or (f"peer {peer[:8]}" if peer else "unidentified peers")

    def peers(self, peers: Iterable[PeerId]) -> str:
        """Join the names of peers into a phrase, shortening a long list with "and N others"."""
        names = list(dict.fromkeys(map(self.peer, peers)))
        if len(names) > _MAX_LISTED + 1:
            names = [*names[:_MAX_LISTED], f"{len(names) - _MAX_LISTED} others"]
        return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)

    def data(self, data: str) -> str:
        """Return the name under which a dataset is published, or else its file name."""
        return printable(self._data.get(data) or Path(data).name or data or "your data")


def load_display_names(
    requests: Iterable[TrainingRequest], entries: Iterable[ReleaseLogEntry], runs: Iterable[RunReleaseSummary]
) -> DisplayNames:
    """Collect the display names of all peers and datasets known to this machine. Raises `UsageError`."""
    proposer_names = {item.proposer: item.proposer_name for item in requests if item.proposer_name}
    recipient_names = {item.to: item.name for run in runs for item in run.sent if item.name}
    logged_names = {peer: name for item in entries for peer, name in item.names.items()}
    datasets = {item.ledger_name: name for name, item in read_published_datasets().items()}
    return DisplayNames({**recipient_names, **logged_names, **proposer_names, **known_peer_names()}, datasets)


def summarize_releases(
    entries: Sequence[ReleaseLogEntry],
    runs: Sequence[RunReleaseSummary],
    names: DisplayNames,
    run_epsilon: EpsilonLookup,
) -> list[ReleaseSummary]:
    """Group the entries of the release log into one summary per request, run or query, newest first.

    Args:
        runs: The result of `budget.runs.summarize_sent_models` for the same entries.
    """
    groups: dict[tuple[str, ...], list[ReleaseLogEntry]] = defaultdict(list)
    for entry in entries:
        if not entry.is_run_model:
            groups[_summary_key(entry)].append(entry)
    summaries = [_summarize_run(run, groups.pop(("description", run.run), []), names) for run in runs if run.sent]
    for (kind, *_), group in groups.items():
        if kind == "answers":
            summaries.append(_summarize_statistics(group, names))
        elif kind == "model":
            summaries.append(_summarize_saved_model(group, names, run_epsilon))
        elif any(item.recipients for item in group if item.what not in _METADATA_KINDS):
            summaries.append(_summarize_training(group, names, run_epsilon))
        elif descriptions := [item for item in group if item.what in _METADATA_KINDS]:
            summaries.append(_summarize_metadata(descriptions, names))
    return sorted(summaries, key=lambda item: item.last, reverse=True)


def release_table(
    entries: Iterable[ReleaseLogEntry], runs: Iterable[RunReleaseSummary], names: DisplayNames
) -> tuple[list[str], list[list[str]]]:
    """Return the release log as (header, rows), with one row per entry and per recipient of a run, by time."""

    def format_peers(peers: Iterable[PeerId], public: bool = False) -> str:
        labels = [f"{names.peer(peer)} ({peer})" for peer in peers]
        if public:
            labels.append("any member")
        return ", ".join(labels)

    rows = []
    for entry in entries:
        if not entry.is_run_model:
            leading_cells = entry.time, entry.request or entry.run, names.data(entry.data)
            protection_cells = _YES_NO[entry.summed > 0], _YES_NO[entry.noise > 0 or entry.what == "accuracy"]
            rows.append(
                [
                    *leading_cells,
                    describe_log_entry(entry),
                    format_peers(entry.recipients),
                    *protection_cells,
                    format_peers(entry.also, entry.public),
                ]
            )
    for run in runs:
        for sent in run.sent:
            exact = f"{pluralize(sent.count, 'model')}, up to round {sent.last_round}"
            content = f"up to {pluralize(sent.count, 'model')}" if sent.unsure else exact
            leading_cells = sent.last, run.run, names.data(run.data)
            protection_cells = _YES_NO[sent.masked], _YES_NO[run.epsilon is not None]
            rows.append(
                [
                    *leading_cells,
                    content,
                    format_peers([sent.to]),
                    *protection_cells,
                    format_peers(run.also, public=True),
                ]
            )
    header = ["time (UTC)", "request or run", "data", "what", "to", "only in a sum", "with noise", "result also for"]
    return header, sorted(rows)


def describe_log_entry(entry: ReleaseLogEntry) -> str:
    """Describe the content of a release log entry in a few words."""
    return {
        "update": f"the model update of round {entry.round + 1}",
        "snapshot": f"the model after round {entry.round}",
        "init": "the initial weights",
        "model": "the trained model",
        "upload": f"an encrypted model, via {entry.via}",
        "accuracy": "the model's test scores",
        "validation": "the validation loss of each round",
        "scores": entry.columns or "the test scores, trained together and alone",
        "totals": f"totals of {entry.columns}",
        "schema": entry.columns,
        "scales": f"means and standard deviations of {entry.columns}",
    }[entry.what]


def _summary_key(entry: ReleaseLogEntry) -> tuple[str, ...]:
    """Return a grouping key that is equal for all release log entries that belong to the same summary."""
    if entry.what == "totals":
        return "answers", entry.proposer, entry.data
    if entry.request:
        return "training", entry.request
    if entry.what in _METADATA_KINDS:
        return "description", entry.run or entry.content or entry.data
    return "model", entry.what, entry.data, entry.run, entry.via


def _summarize_training(
    entries: Sequence[ReleaseLogEntry], names: DisplayNames, run_epsilon: EpsilonLookup
) -> ReleaseSummary:
    """Summarize the release log entries of one training request from another member."""
    first = entries[0]
    models = [entry for entry in entries if entry.what in ("update", "snapshot", "model") and entry.recipients]
    partners = _recipients(entry for entry in models if entry.what != "model")
    downloaders = _recipients(entry for entry in models if entry.what == "model")
    notes = _describe_indirect_recipients(models, first.proposer, partners, downloaders, names)
    if any(entry.what == "accuracy" for entry in entries):
        notes.append(
            f"The model's test scores on your data were sent to {names.peer(first.proposer)}, with separately added "
            "noise"
        )

    runs = {entry.run for entry in entries if entry.noise}
    epsilon = sum(map(run_epsilon, runs)) or None  # a request has several runs only if its checkpoint was lost
    unmasked_recipients = _recipients(entry for entry in models if not entry.summed)
    has_secure_sum = any(entry.summed for entry in models)
    rounds = count_releases(entries, first.request).rounds
    return ReleaseSummary(
        kind="training",
        id=first.request,
        data=first.data,
        what=_describe_model(names.data(first.data), rounds),
        to=_describe_direct_recipients(first.proposer, partners, downloaders, names),
        hidden=_describe_protection(epsilon, has_secure_sum, names.peers(unmasked_recipients)),
        notes=(*notes, *_metadata_notes(entries, names)),
        epsilon=epsilon,
        first=_to_timestamp(first.time),
        last=_to_timestamp(entries[-1].time),
    )


def _describe_direct_recipients(
    proposer: PeerId, partners: Sequence[PeerId], downloaders: Sequence[PeerId], names: DisplayNames
) -> str:
    """Name the peers that have received a model of a proposed training, each with its role."""
    phrases = []
    if partners:
        phrases.append(f"{names.peers(partners)}, who trained with you")
    if proposer in downloaders:
        phrases.append(f"{names.peer(proposer)}, who proposed the training")
    others = [peer for peer in downloaders if peer != proposer]
    if others:
        phrases.append(f"{names.peers(others)}, who downloaded it")
    return "; ".join(phrases) or "no recipient"


def _describe_indirect_recipients(
    models: Sequence[ReleaseLogEntry],
    proposer: PeerId,
    partners: Sequence[PeerId],
    downloaders: Sequence[PeerId],
    names: DisplayNames,
) -> list[str]:
    """Return notes on who else can obtain the model of a proposed training."""
    notes = []
    indirect: list[PeerId] = []
    for entry in models:
        indirect += [peer for peer in entry.also if peer not in (*partners, proposer)]
    if indirect:
        notes.append(f"Through averaging, the model also reaches {names.peers(indirect)}")
    if partners and proposer not in downloaders:
        notes.append(f"The proposer, {names.peer(proposer)}, can download the model from another owner")
    if any(entry.public for entry in models):
        notes.append("Your policy allows the model to be published to any member of the network")
    return notes


def _summarize_run(
    run: RunReleaseSummary, descriptions: Sequence[ReleaseLogEntry], names: DisplayNames
) -> ReleaseSummary:
    """Summarize the models sent in a training run that the owner started on this machine."""
    if is_statistics_query(run.network):
        return _summarize_query_run(run, names)
    initial_recipients = []
    unmasked_recipients = []
    for sent in run.sent:
        if sent.masked:
            continue
        may_be_trained = sent.last_round or sent.unsure or run.pretrained
        if may_be_trained:
            unmasked_recipients.append(sent.to)
        else:
            initial_recipients.append(sent.to)
    has_secure_sum = any(sent.masked for sent in run.sent)
    protection = _describe_protection(run.epsilon, has_secure_sum, names.peers(unmasked_recipients))
    if not run.encrypted:
        protection += "; NOT ENCRYPTED in transit"

    what = _describe_model(names.data(run.data), max(sent.last_round for sent in run.sent))
    notes = []
    if run.also:
        notes.append(f"Through averaging, the model also reaches {names.peers(run.also)}")
    if initial_recipients and has_secure_sum:
        notes.append(f"{names.peers(initial_recipients)} also received the initial model, before any training")
    notes.append("Any member of the network who joins the run receives the averaged model")
    if run.pretrained and run.epsilon is not None:
        notes.append(_PRETRAINED_NOTE)
    if any(sent.unsure for sent in run.sent):
        what += " or more"
        notes.append("The run is in progress or was interrupted, so its model counts are upper bounds")
    return ReleaseSummary(
        kind="run",
        id=run.run,
        data=run.data,
        what=what,
        to=f"{names.peers(sent.to for sent in run.sent)}, in the network {printable(run.network)}",
        hidden=protection,
        notes=(*notes, *_metadata_notes(descriptions, names)),
        epsilon=run.epsilon,
        first=min(_to_timestamp(sent.first) for sent in run.sent),
        last=max(_to_timestamp(sent.last) for sent in run.sent),
    )


def _summarize_query_run(run: RunReleaseSummary, names: DisplayNames) -> ReleaseSummary:
    """Summarize a statistics query that is stored as a run."""
    return ReleaseSummary(
        kind="answers",
        data=run.data,
        what=f"totals of {names.data(run.data)}",
        to=f"{names.peers(sent.to for sent in run.sent)}, who answered the same query",
        hidden="exact, without noise; only revealed as a sum over all owners who answered",
        first=min(_to_timestamp(sent.first) for sent in run.sent),
        last=max(_to_timestamp(sent.last) for sent in run.sent),
    )


def _summarize_saved_model(
    entries: Sequence[ReleaseLogEntry], names: DisplayNames, run_epsilon: EpsilonLookup
) -> ReleaseSummary:
    """Summarize the downloads of this machine's published models, its uploads to one relay, or initial weights."""
    first = entries[0]
    epsilon = None
    if all(entry.noise for entry in entries):
        epsilon = run_epsilon(first.run) or None

    if epsilon is None:
        protection = "no noise is known to protect single rows"
    else:
        protection = _describe_protection(epsilon, has_secure_sum=False, unmasked_recipients="")
    if first.summed:
        protection += f"; only revealed in an average of {min(entry.summed for entry in entries)} models"

    if first.what == "init":
        what = "the initial model of a run (--init)"
    else:
        what = f"a saved model of {names.data(first.data)}"
    recipients = names.peers(_recipients(entries))
    if first.via:
        recipients += f", encrypted, via the relay at {printable(first.via)}"

    return ReleaseSummary(
        kind="model",
        data=first.data,
        what=what,
        to=recipients,
        hidden=protection,
        notes=(_PRETRAINED_NOTE,) if first.pretrained and epsilon is not None else (),
        epsilon=epsilon,
        first=_to_timestamp(first.time),
        last=_to_timestamp(entries[-1].time),
    )


def _is_logged_fit(entry: ReleaseLogEntry) -> bool:
    """Recognize a fit by its stored description, whose first words are a fixed part of the log's format.

    An entry has no field for this, and the entries of a signed log cannot be rewritten.
    """
    prefixes = (
        "the linear regression ",
        "the logistic regression ",
        "the Poisson regression ",
        "the Cox regression ",
        "the Kaplan-Meier estimate ",
        "the baseline table ",
    )
    return entry.columns.startswith(prefixes)


def _summarize_statistics(entries: Sequence[ReleaseLogEntry], names: DisplayNames) -> ReleaseSummary:
    """Summarize the statistics and fits released from one dataset, for one scientist's or the owner's own queries."""
    first, last = entries[0], entries[-1]
    column_selections = list(dict.fromkeys(printable(entry.columns) for entry in entries))
    listed_columns = "; ".join(column_selections[:_MAX_LISTED])
    if len(column_selections) > _MAX_LISTED:
        listed_columns += f"; and {len(column_selections) - _MAX_LISTED} more"

    kinds = {"fits" if _is_logged_fit(entry) else "statistics queries" for entry in entries}
    what = f"totals of {names.data(first.data)} ({listed_columns})"
    if len(entries) > 1:
        what += f" for {len(entries)} {' and '.join(sorted(kinds))}"

    other_owners = [peer for peer in _recipients(entries) if peer != first.proposer]
    recipients = f"{names.peers(other_owners)}, who answered the same query"
    if first.proposer:
        recipients = f"{names.peer(first.proposer)}, who sent the query, and {recipients}"

    min_owners = min(entry.summed for entry in entries)
    return ReleaseSummary(
        kind="answers",
        data=first.data,
        what=what,
        to=recipients,
        hidden=f"exact, without noise; only revealed as a sum over at least {min_owners} owners",
        first=_to_timestamp(first.time),
        last=_to_timestamp(last.time),
    )


def _summarize_metadata(entries: Sequence[ReleaseLogEntry], names: DisplayNames) -> ReleaseSummary:
    """Summarize a release of dataset metadata: a catalog entry, or a run that ended before sending a model."""
    first = entries[0]
    recipients = names.peers(_recipients(entries)) or "any member"
    return ReleaseSummary(
        kind="description",
        data=first.data,
        what=f"a description of {names.data(first.data)} ({_describe_metadata(entries)})",
        to=f"{recipients}, in the network {printable(first.network)}",
        hidden="without noise" + ("" if first.encrypted else "; NOT ENCRYPTED in transit"),
        first=_to_timestamp(first.time),
        last=_to_timestamp(entries[-1].time),
    )


def _metadata_notes(entries: Sequence[ReleaseLogEntry], names: DisplayNames) -> list[str]:
    descriptions = [entry for entry in entries if entry.what in _METADATA_KINDS]
    recipients = names.peers(_recipients(descriptions))
    return [f"Also sent to {recipients}, without noise: {_describe_metadata(descriptions)}"] if descriptions else []


def _describe_metadata(entries: Sequence[ReleaseLogEntry]) -> str:
    texts = (
        describe_log_entry(entry) + (f", only in a secure sum over {entry.summed} peers" if entry.summed else "")
        for entry in entries
    )
    return printable("; ".join(dict.fromkeys(texts)))


def _recipients(entries: Iterable[ReleaseLogEntry]) -> list[PeerId]:
    return list(dict.fromkeys(peer for entry in entries for peer in entry.recipients))


def _describe_model(data: str, rounds: int) -> str:
    return f"a model trained on {data} for {pluralize(rounds, 'round')}"


def _describe_protection(epsilon: float | None, has_secure_sum: bool, unmasked_recipients: str) -> str:
    """Describe how noise or secure aggregation protects individual rows in a set of released models.

    Args:
        epsilon: The privacy budget spent, or None if no noise was added.
        has_secure_sum: Whether any of the models was sent as part of a secure sum.
        unmasked_recipients: The names of the peers that received an unmasked model.
    """
    protections = [f"noise protects single rows with epsilon {epsilon:.2f}"] if epsilon is not None else []
    if has_secure_sum and unmasked_recipients:
        noise = "" if protections else " without noise"
        protections.append(
            f"{unmasked_recipients} received an unmasked model{noise}; the other models were sent in secure sums"
        )
    elif has_secure_sum:
        protections.append("recipients received only secure sums of several owners' models")
    return "; ".join(protections) or "single rows are not protected"


def _to_timestamp(time: str) -> float:
    return datetime.fromisoformat(time).timestamp()
