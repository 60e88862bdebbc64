"""Implements the release gate, which all information derived from private data must pass before it is sent.

The gate checks the privacy budget and durably writes the privacy ledger and the release log before it returns. If a
method raises an exception, the caller must not send anything. A crash can therefore leave an entry for data that was
never sent, but never a transfer without an entry.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Protocol

from msgspec.structs import replace

from p2pfl.budget.account import Account
from p2pfl.budget.ledger import Ledger, delta_for
from p2pfl.budget.log import ReleaseKind, ReleaseLogEntry, open_release_log
from p2pfl.budget.lost_entries import may_have_lost_limit, outdated_ledger_error, save_entry_counts
from p2pfl.budget.model_cost import ModelCost, UnaccountedRun, model_cost, record_unaccounted_run
from p2pfl.budget.refusals import model_refusal_reason, totals_refusal_reason
from p2pfl.budget.runs import LogReservations
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import BudgetError, UsageError
from p2pfl.privacy.accounting import compute_epsilon
from p2pfl.privacy.provenance import Provenance, ProvenanceTracker
from p2pfl.privacy.release_chain import HashChainSuffix, Release, missing_charges, release_spends, releases_visible_to
from p2pfl.protocol.messages import MemberRecord
from p2pfl.storage.models.model_metadata import UNACCOUNTED, ModelPrivacy
from p2pfl.types import PeerId


class ReleaseAccount(Protocol):
    """The interface that decides whether a run's models may be sent and charges them to a privacy budget.

    The privacy ledger's `Account` implements this interface. To add custom checks, wrap the account with the `gate`
    argument of `Peer`.
    """

    def refusal(self) -> str:
        """Return the reason why training another round is not allowed, or an empty string if it is allowed."""
        ...

    def record(self, round: int, steps: int, recipients: Sequence[PeerId], summed: int) -> HashChainSuffix | None:
        """Charge a trained round to the privacy budget, or raise `BudgetError` if its model must not be sent.

        Args:
            round: The zero-based round number.
            steps: The number of noisy steps to charge.
            recipients: The peers that receive the model.
            summed: The number of models in the smallest masked sum that contains this model, or 0 if any peer receives
                it unmasked.
        """
        ...

    def show(self, round: int, recipient: PeerId) -> HashChainSuffix | None:
        """Record that `recipient` receives the model from the start of a round, or raise `BudgetError` if forbidden."""
        ...

    def withholds(self, peer: PeerId) -> bool:
        """Return whether the next model must be withheld from `peer`."""
        ...

    def figures(self) -> Mapping[str, float]:
        """Return the privacy metrics to include in the local report of each round."""
        ...


class ReleasePolicy(ABC):
    """The data owner's rules for releases that another peer has requested.

    A policy only performs checks. The release gate writes the ledger and the log.
    """

    @abstractmethod
    def annotate(self, entry: ReleaseLogEntry) -> ReleaseLogEntry:
        """Return a copy of the release log entry with the details of the request filled in."""

    @abstractmethod
    def refusal(self, entry: ReleaseLogEntry | None, log: Sequence[ReleaseLogEntry], account: Account | None) -> str:
        """Return the reason why the policy forbids a release, or an empty string if it is allowed.

        If `entry` is None, check instead whether another round may be trained.
        """

    @property
    def has_fresh_weights(self) -> bool:
        """Whether the owner has verified that all members of the run start from untrained weights."""
        return False

    def observers(self) -> tuple[PeerId, ...]:
        """Return the peers that obtain information from every round without receiving the model directly."""
        return ()

    def withholds(self, peer: PeerId, account: Account) -> bool:
        """Return whether another round would reveal more information to `peer` than the policy allows."""
        return False


class ReleaseGate:
    """A thread-safe gate that authorizes and logs the data sent for one run, statistics query or model file.

    Attributes:
        provenance: The runs that the run's current model comes from.
    """

    def __init__(
        self,
        source: ReleaseSource,
        *,
        account: Account | None = None,
        wrapper: ReleaseAccount | None = None,
        policy: ReleasePolicy | None = None,
        files: Collection[str] = (),
        members: Callable[[], Sequence[MemberRecord]] = tuple,
        provenance: ProvenanceTracker | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Open the privacy ledger and the release log without writing to them.

        Args:
            account: The privacy account that is charged for the rounds of a differentially private run.
            wrapper: Custom checks that are called instead of the account.
            policy: The data owner's rules, if another peer requested the release.
            files: The files that the run's samples come from. A budget that they get later applies to its models.
            members: A function that returns the other known peers, used to log their names and indirect recipients.
            provenance: The provenance of the weights that the run adopts. The gate adds the run itself.
            warn: Receives the reason why a private run's models state no epsilon, possibly several times.

        Raises:
            UsageError: If the ledger or the log is corrupted.
        """
        self.source = source
        self._account = account
        self._budget = wrapper or account
        self._policy = policy
        self._datasets = sorted({source.data, *files})
        self._members = members
        self._warn = warn
        self.provenance = provenance or ProvenanceTracker(threading.Lock())
        if source.run:
            self.provenance.adopt(Provenance((source.run,)))
        if account is not None:
            account.provenance = self.provenance
        self._ledger = account.ledger if account is not None else Ledger()
        self._log = open_release_log()
        self._reservations = LogReservations(self._log_run_models)
        self._logged_members: set[PeerId] = set()  # members of the run that already appear in a log entry
        self._rounds_trained = 0
        self._lock = threading.Lock()  # a late joiner can request a snapshot while a round is being recorded
        self._cost: ModelCost | None = None  # of the run's model, when it was last computed
        self._is_marked_unaccounted = False

    @property
    def model_privacy(self) -> ModelPrivacy:
        """The protection of the run's current model, which is saved with the model."""
        if self._account is None:
            return UNACCOUNTED
        try:
            with self._lock:
                if reason := self._outdated_ledger_reason():
                    raise UsageError(reason)
            cost = self._update_cost()  # another peer on this machine may have trained on the same rows
        except UsageError as error:  # the model must still be saved
            self._warn(f"this run's models state no epsilon: {error}")
            return UNACCOUNTED
        digits = 3 if self._policy is None else 1  # the peer that requested the run receives the file
        return cost.privacy(self._account.delta, digits)

    def _update_cost(self) -> ModelCost:
        """Compute the cost of the run's current model, and warn if no epsilon covers it."""
        with self._lock:
            cost = self._cost_of(self.provenance.current)
            self._cost = cost
        if cost.unaccounted:
            self._warn(_no_epsilon_warning(cost))
        return cost

    def _cost_of(self, provenance: Provenance) -> ModelCost:
        self._log.refresh()  # first, because a run writes the ledger before the log
        self._ledger.refresh()
        return model_cost(provenance, self.source.data, self._ledger, self._log.entries)

    def mark_unaccounted(self, *, has_noise: bool) -> None:
        """Record that the run's weights contain training on the dataset that the ledger does not cover."""
        for data in self._datasets:
            record_unaccounted_run(UnaccountedRun(self.source.run, data, has_noise))
        self._is_marked_unaccounted = True
        self._cost = None

    @property
    def has_noise(self) -> bool:
        """Whether the run's models contain differential privacy noise that is tracked in the privacy ledger."""
        return self._account is not None

    # Models of a run (the `ReleaseAccount` interface)

    def refusal(self) -> str:
        """Return the reason why training another round is not allowed, or an empty string if it is allowed.

        Raises:
            UsageError: If the privacy ledger or the release log cannot be read.
        """
        with self._lock:
            if self._policy is not None:
                self._log.refresh()
                if reason := self._policy.refusal(None, self._log.entries, self._account):
                    return reason
            if reason := self._outdated_ledger_reason() or self._missing_noise_reason():
                return reason
            return self._budget.refusal() if self._budget is not None else ""

    def record(self, round: int, steps: int, recipients: Sequence[PeerId], summed: int = 0) -> HashChainSuffix | None:
        """Authorize and log sending a round's model, and return the latest hashes of the privacy ledger, if any.

        Raises:
            BudgetError: If the model must not be sent.
            UsageError: If the ledger or the log cannot be written.
        """

        def charge() -> HashChainSuffix | None:
            if reason := self._missing_noise_reason():
                raise BudgetError(reason)
            if self._account is None and not self._is_marked_unaccounted:
                self.mark_unaccounted(has_noise=False)
            observers = self._policy.observers() if self._policy is not None else ()
            all_recipients = tuple(dict.fromkeys((*recipients, *observers)))
            return self._budget.record(round, steps, all_recipients, summed) if self._budget is not None else None

        if self.has_noise and (self._cost is None or self._cost.provenance != self.provenance.current):
            self._update_cost()  # the log entry depends on it
        self._rounds_trained = round + 1
        entry = replace(self._make_entry("update", recipients), round=round, steps=steps, summed=summed)
        return self._authorize_and_log(entry, charge)

    def show(self, round: int, recipient: PeerId) -> HashChainSuffix | None:
        """Authorize and log sending the full current model to one peer. Results and errors are as for `record`."""

        def charge() -> HashChainSuffix | None:
            if reason := self._missing_noise_reason():
                raise BudgetError(reason)
            return self._budget.show(round, recipient) if self._budget is not None else None

        entry = replace(self._make_entry("snapshot", (recipient,)), round=max(round, self._rounds_trained))
        return self._authorize_and_log(entry, charge)

    def withholds(self, peer: PeerId) -> bool:
        if self._budget is not None and self._budget.withholds(peer):
            return True
        return self._policy is not None and self._account is not None and self._policy.withholds(peer, self._account)

    def figures(self) -> Mapping[str, float]:
        """Return metrics on the remaining privacy budget for the local report of each round."""
        return self._budget.figures() if self._budget is not None else {}

    def update_metrics(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Return a learner's metrics with the remaining budget, and with an epsilon that is at least the ledger's."""
        updated = {**metrics, **self.figures()}
        if self._account is not None and (spent := self._account.reported_epsilon) > updated.get("epsilon", 0.0):
            updated["epsilon"] = spent
        return updated

    def close(self) -> None:
        """Log the exact numbers of models sent in the run, replacing the upper bounds logged earlier.

        Raises:
            UsageError: If the release log cannot be written.
        """
        with self._lock:
            self._reservations.close()

    # Stored models and statistics

    def release_model(
        self, kind: ReleaseKind, recipients: Mapping[PeerId, str], *, round: int = 0, summed: int = 0
    ) -> None:
        """Authorize and log sending a stored model, which was trained by `source.run` or by an unknown run.

        Each recipient is charged for all rounds of the runs that the model comes from, even if they ended long ago.

        Args:
            recipients: The names of the recipients, keyed by peer ID. A name may be empty.

        Raises:
            BudgetError: If the model must not be sent.
            UsageError: If the ledger or the log cannot be written.
        """
        self._ledger.refresh()
        releases = self._ledger.releases_for(self.source.data)
        last_release = next(
            (release for release in reversed(releases) if release.run and release.run == self.source.run), None
        )
        entry = replace(self._make_entry(kind, recipients), round=round, summed=summed)

        if self.source.provenance is not None and last_release is not None:
            entry = replace(entry, pretrained=entry.pretrained or self._cost_of(self.source.provenance).lacks_noise)

        self._log.refresh()  # the check reads the log, so it cannot run under the log's lock
        if reason := model_refusal_reason(self.source, self._ledger, self._log.entries):
            raise BudgetError(reason)
        noise = 0.0 if last_release is None or entry.guessed else last_release.noise
        self._authorize_and_log(replace(entry, noise=noise), lambda: self._charge_recipients(entry, last_release))

    def release(
        self,
        kind: ReleaseKind,
        recipients: Mapping[PeerId, str],
        *,
        columns: str = "",
        samples: int = 0,
        summed: int = 0,
        round: int = 0,
        content: str = "",
        public: bool = False,
    ) -> None:
        """Authorize and log sending a schema, scaling statistics, totals, a metric or initial weights.

        These releases are not covered by any epsilon in the privacy ledger. `recipients` maps peer IDs to names, and
        the other arguments are fields of `ReleaseLogEntry`.

        Raises:
            BudgetError: If the release is not allowed.
            UsageError: If the ledger or the log cannot be written.
        """

        def charge() -> None:
            if kind == "totals" and self._policy is None and (reason := totals_refusal_reason(self.source.data)):
                raise BudgetError(reason)

        entry = replace(self._make_entry(kind, recipients), columns=columns, samples=samples, summed=summed)
        self._authorize_and_log(replace(entry, round=round, content=content, public=public, noise=0.0), charge)

    # Steps common to all releases

    def _authorize_and_log(
        self, entry: ReleaseLogEntry, charge: Callable[[], HashChainSuffix | None]
    ) -> HashChainSuffix | None:
        """Check the owner's policy, charge the privacy ledger, and write the release log, in that order."""
        chain_suffix, policy = None, self._policy

        def charge_and_count() -> None:
            nonlocal chain_suffix
            entries_before = len(self._ledger.releases)
            chain_suffix = charge()
            if len(self._ledger.releases) > entries_before:
                save_entry_counts(self._ledger)

        def admit() -> str:  # runs under the log's lock, so two processes cannot spend the same remaining budget
            reason = policy.refusal(entry, self._log.entries, self._account) if policy is not None else ""
            if not reason:
                charge_and_count()
            return reason

        with self._lock:
            if entry.what in ("update", "snapshot") and (reason := self._outdated_ledger_reason()):
                raise BudgetError(reason)
            if policy is not None:
                entry = policy.annotate(entry)
            if entry.is_run_model:
                charge_and_count()
                self._reservations.record_model(entry)
            else:
                self._log.append(self._add_peer_names(entry), admit)
        return chain_suffix

    def _make_entry(self, kind: ReleaseKind, recipients: Sequence[PeerId] | Mapping[PeerId, str]) -> ReleaseLogEntry:
        source = asdict(self.source)
        del source["provenance"]
        if self._cost is not None and self._cost.lacks_noise:
            source["pretrained"] = True
        return ReleaseLogEntry(
            time=datetime.now(UTC).isoformat(timespec="seconds"),
            request="",
            proposer="",
            what=kind,
            round=0,
            recipients=tuple(recipients),
            names={peer: name for peer, name in recipients.items() if name} if isinstance(recipients, Mapping) else {},
            noise=self._account.noise if self._account is not None else 0.0,
            **source,
        )

    def _add_peer_names(self, entry: ReleaseLogEntry) -> ReleaseLogEntry:
        peers = {*entry.recipients, *entry.also}
        known_names = {member.peer: member.name for member in self._members() if member.peer in peers}
        return replace(entry, names={**known_names, **entry.names})

    def _log_run_models(self, entry: ReleaseLogEntry) -> None:
        """Append an entry for a run's models to the release log, listing new members as indirect recipients.

        Averaging propagates the models to all members of the run, and any member of the network can join the run.
        """
        members = {member.peer for member in self._members() if member.since is not None}
        indirect_recipients = tuple(sorted(members - self._logged_members - set(entry.recipients)))
        epsilon = self._account.spent_by_run if self._account is not None else 0.0
        self._log.append(self._add_peer_names(replace(entry, also=indirect_recipients, public=True, epsilon=epsilon)))
        self._logged_members |= members

    def _outdated_ledger_reason(self) -> str:
        """Return an error message if the run depends on an outdated ledger. Must not run under the log's lock."""
        if self.has_noise or may_have_lost_limit(self._ledger, self.source.data):
            return outdated_ledger_error(self._ledger, self._log)
        return ""

    def _missing_noise_reason(self) -> str:
        """Return an error message if the run adds no noise but its dataset has a privacy budget, or an empty string.

        The data owner can set a budget while the run is in progress.
        """
        if self._account is not None:
            return ""
        self._ledger.refresh()
        for data in self._datasets:
            if self._ledger.limit(data) is not None:
                return f"{data} has a privacy budget, but this run trains without differential privacy. Set --epsilon."
        return ""

    def _charge_recipients(self, entry: ReleaseLogEntry, last_release: Release | None) -> None:
        """Charge a stored model to its recipients, for every dataset that it has learned, or raise `BudgetError`."""
        runs = set(self.source.provenance.runs) if self.source.provenance is not None else set()
        if last_release is not None:
            runs.add(last_release.run)
        datasets = sorted({release.data for release in self._ledger.releases if release.run in runs})

        def refusal() -> str:
            reasons = (self._recipient_limit_reason(entry, data, runs) for data in (entry.data, *datasets))
            return next(filter(None, reasons), "")

        if last_release is not None:
            self._ledger.append(replace(last_release, steps=0, recipients=entry.recipients, time=entry.time), refusal)
        for charge in missing_charges(self._ledger.releases, runs, entry.recipients, entry.time):
            self._ledger.append(charge, refusal)

    def _recipient_limit_reason(self, entry: ReleaseLogEntry, data: str, runs: set[str]) -> str:
        """Return an error message if a stored model would exceed a recipient's approved epsilon, or an empty string."""
        limit = self._ledger.limit(data)
        if limit is None or limit.recipients is None:
            return ""
        releases = self._ledger.releases_for(data)
        delta = delta_for(limit, (release.delta for release in releases))
        for peer in entry.recipients:
            epsilon = compute_epsilon(release_spends(releases_visible_to(releases, peer, origin=runs)), delta)
            if epsilon > (allowed := limit.recipients.get(peer, 0.0)):
                return (
                    f"sending this model would raise the privacy loss toward {entry.names.get(peer, peer[:8])} to "
                    f"epsilon {epsilon:.2f}, but the data owner has approved only {allowed:g} for that peer. To "
                    "change the limit, see p2pfl privacy approve."
                )
        return ""


def _no_epsilon_warning(cost: ModelCost) -> str:
    run = min(cost.unaccounted, key=lambda run: run.has_noise)
    manner = "in a run that the privacy ledger cannot confirm" if run.has_noise else "without noise"
    if run.run in cost.provenance.runs:
        cause = f"the weights were trained on {run.data} {manner}"
    else:
        cause = f"the origin of the weights is unknown, and this machine has trained on {run.data} {manner}"
    return (
        f"{cause}, so this run's models state no epsilon. To get one, start a new run with a built-in model and "
        "without initial weights."
    )
