"""Charges the rounds of one training run to the privacy ledger, and enforces the limits of its dataset."""

import math
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from p2pfl.budget.ledger import Ledger, Limit, delta_for
from p2pfl.command_lines import command_line
from p2pfl.privacy.accounting import Spend, compute_epsilon
from p2pfl.privacy.provenance import ProvenanceTracker
from p2pfl.privacy.release_chain import HashChainSuffix, Release, missing_charges, release_spends, releases_visible_to
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.privacy.differential import PrivacyPlan  # imports PyTorch, which the accounting does not need

_MAX_SUGGESTED_EPSILON = 100.0  # largest epsilon to suggest, because larger values give no protection


class Account:
    """The privacy account of one training run, which records the budget spent and enforces the limits.

    Attributes:
        data: The name of the dataset in the ledger.
        noise: The noise multiplier of the run.
        run: The ID of the run in the ledger.
        provenance: The runs that the run's model comes from. The release gate replaces it with its own.
    """

    def __init__(
        self, ledger: Ledger, data: str, peer: PeerId, run: str, plan: "PrivacyPlan", *, own: bool = False
    ) -> None:
        """Create the privacy account for a run, without writing to the ledger.

        Args:
            ledger: The ledger in which releases are recorded.
            data: The name of the dataset in the ledger.
            peer: The ID of the peer that trains.
            run: The ID of the run in the ledger. It stays the same when the run resumes from a checkpoint.
            plan: The differential privacy plan, which determines the cost of a round.
            own: Whether the run starts from one of this peer's models, which may reveal all earlier releases of the
                dataset.
        """
        self._ledger = ledger
        self.data = data
        self.noise = plan.noise
        self.run = run
        self.provenance = ProvenanceTracker()
        self._peer = peer
        self._plan = plan
        self._starts_from_local_model = own
        self._limit = ledger.limit(data) or Limit()

    @property
    def ledger(self) -> Ledger:
        """The privacy ledger in which this account records releases."""
        return self._ledger

    @property
    def hash_chain_suffix(self) -> HashChainSuffix:
        """The most recent part of the ledger's hash chain (see `Ledger.hash_chain_suffix`)."""
        return self._ledger.hash_chain_suffix

    @property
    def delta(self) -> float:
        """The differential privacy delta at which all epsilon values of this account are computed."""
        return delta_for(
            self._limit, [self._plan.wanted.delta, *(release.delta for release in self._ledger.releases_for(self.data))]
        )

    @property
    def epsilon(self) -> float:
        """The maximum total epsilon that all runs together may spend on the dataset."""
        return self._limit.epsilon

    @property
    def spent(self) -> float:
        """The total epsilon that all runs have spent on the dataset so far."""
        return self._ledger.epsilon(self.data, self.delta)

    @property
    def spent_by_run(self) -> float:
        """The epsilon that this run has spent so far, excluding other runs."""
        return compute_epsilon(release_spends(self._run_releases()), self.delta)

    @property
    def reported_epsilon(self) -> float:
        """Like `spent_by_run`, but for the unit and the delta that the run's settings name."""
        wanted, releases = self._plan.wanted, [each for each in self._run_releases() if each.steps]
        spends = [
            Spend(each.noise, each.rate, each.steps) if wanted.unit == "peer" else each.spend for each in releases
        ]
        return compute_epsilon(spends, wanted.delta)

    def _run_releases(self) -> list[Release]:
        return [release for release in self._ledger.releases if release.run == self.run]

    def refusal(self) -> str:
        """Return an error message if the privacy budget does not allow another round, otherwise an empty string."""
        self._ledger.refresh()
        return self._check_next_round()

    def _check_next_round(self) -> str:
        if lacking := self._ledger.missing_releases_error:
            return lacking
        self._limit = self._ledger.limit(self.data) or Limit()
        next_epsilon = self._epsilon_after(1)
        if next_epsilon <= self.epsilon:
            return ""
        return (
            f"the privacy budget of {self.data} is exhausted: epsilon {self.spent:.2f} of {self.epsilon:g} is spent, "
            f"and another round would raise it to {next_epsilon:.2f} (delta {self.delta:g}). "
            f"{self._budget_advice(next_epsilon)}"
        )

    def warning(self, rounds: int) -> str:
        """Return a warning if the privacy budget does not cover `rounds` more rounds, otherwise an empty string."""
        affordable_rounds = self.rounds_left(rounds)
        if affordable_rounds == rounds:
            return ""
        return (
            f"the privacy budget of {self.data} covers only {affordable_rounds} of {rounds} rounds: epsilon "
            f"{self.spent:.2f} of {self.epsilon:g} is already spent (delta {self.delta:g}). "
            f"{self._budget_advice(self._epsilon_after(rounds))}"
        )

    def again(self, round: int) -> str:
        """Return a warning if resuming at `round` may release some rounds a second time, otherwise an empty string."""
        released_rounds = {
            item.round for item in self._ledger.releases_for(self.data) if item.run == self.run and item.steps
        }
        count = sum(item >= round for item in released_rounds)
        if not count:
            return ""
        subject = "1 round was" if count == 1 else f"{count} rounds were"
        return (
            f"{subject} already released before the restart and will be released again, unless the other peers have "
            "advanced further. Both releases then count, so this run can spend a larger epsilon than planned."
        )

    def rounds_left(self, most: int) -> int:
        """Return the number of additional rounds that the privacy budget allows, up to a maximum of `most`."""
        low, high = 0, most + 1
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if self._epsilon_after(middle) <= self.epsilon else (low, middle)
        return low

    def record(self, round: int, steps: int, recipients: Sequence[PeerId], summed: int = 0) -> HashChainSuffix:
        """Record the privacy cost of a round in the ledger, before the trained model is offered to any peer.

        Args:
            round: The round number.
            steps: The number of training steps taken in the round.
            recipients: The peers that will receive the model.
            summed: Ignored, because a sum costs as much as the models in it. See `budget.gate.ReleaseAccount`.

        Returns:
            The updated `hash_chain_suffix`.

        Raises:
            BudgetError: Other peers on this machine have spent the remaining budget in the meantime.
            UsageError: The ledger cannot be written.
        """
        released = 1 if self._plan.wanted.unit == "peer" else steps
        release = self._make_release(round, released, recipients)
        self._ledger.append(release, self._check_next_round)
        self._charge_origin(release)
        return self.hash_chain_suffix

    def show(self, round: int, recipient: PeerId) -> HashChainSuffix:
        """Record in the privacy ledger that `recipient` receives the model from the start of `round`.

        The entry counts only against that recipient's limit. Returns the updated `hash_chain_suffix`.

        Raises:
            UsageError: The ledger cannot be written.
        """
        release = self._make_release(round, 0, (recipient,))
        self._ledger.append(release)
        self._charge_origin(release)
        return self.hash_chain_suffix

    def _charge_origin(self, release: Release) -> None:
        """Charge the recipients of a model for the dataset's other runs that it comes from."""
        runs = set(self.provenance.current.runs) - {self.run}
        for charge in missing_charges(self._ledger.releases_for(self.data), runs, release.recipients, release.time):
            self._ledger.append(charge)

    def _make_release(self, round: int, steps: int, recipients: Sequence[PeerId]) -> Release:
        return Release(
            data=self.data,
            peer=self._peer,
            run=self.run,
            round=round,
            noise=self._plan.noise,
            rate=self._plan.rate,
            steps=steps,
            unit=self._plan.wanted.unit,
            delta=self._plan.wanted.delta,
            recipients=tuple(recipients),
            time=datetime.now(UTC).isoformat(timespec="seconds"),
        )

    def figures(self) -> dict[str, float]:
        """Return the remaining privacy budget as a metric for the round report."""
        return {"epsilon_left": max(0.0, self.epsilon - self.spent)}

    def withholds(self, peer: PeerId) -> bool:
        """Return whether sending `peer` the model after one more round would exceed that recipient's privacy limit."""
        recipients = self._limit.recipients
        if recipients is None:
            return False
        return self.learned(peer, 1, self.delta) > recipients.get(peer, 0.0)

    def learned(self, peer: PeerId, rounds: int, delta: float) -> float:
        """Return the total epsilon revealed to `peer` if it receives this run's model after `rounds` more rounds.

        The result is computed at the given `delta` and includes the releases that the peer has already received.
        """
        known = self._ledger.releases_for(self.data)
        if not self._starts_from_local_model:
            known = releases_visible_to(known, peer, self.run, self.provenance.current.runs)
        return compute_epsilon([*release_spends(known), self._cost_of_rounds(rounds)], delta)

    def _budget_advice(self, needed: float) -> str:
        if needed > _MAX_SUGGESTED_EPSILON:
            return "Train with more noise or for fewer rounds."
        limited = self._ledger.limiting_dataset(self.data)
        return f"To raise the limit, run: {command_line('privacy limit', limited, '--epsilon', math.ceil(needed))}"

    def _epsilon_after(self, rounds: int) -> float:
        return compute_epsilon(
            [*release_spends(self._ledger.releases_for(self.data)), self._cost_of_rounds(rounds)], self.delta
        )

    def _cost_of_rounds(self, rounds: int) -> Spend:
        return self._make_release(0, self._plan.steps * rounds, ()).spend
