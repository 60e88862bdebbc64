"""Takes one call of `mean` from its announcement to the decision.

A site first waits until all present sites have made the call. That fixes the senders, and the site publishes its sums.
Once it has those of the other senders, it proposes their total, and a majority of the run's first members decides.

With secure aggregation, a site masks its sums only once. A second total without a failed sender would reveal that
sender's sums to whoever has both, so such a failure is an error.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

import numpy as np

from p2pfl.errors import NetworkError, P2pflError, UsageError
from p2pfl.events import Told
from p2pfl.extensions.agreement.consensus.notices import Tag, is_majority, join_tags, split_tags
from p2pfl.extensions.agreement.consensus.timing import NEVER
from p2pfl.extensions.loops.means.board import MeanBoard, MeanCall, MeanTotals, MeanValues
from p2pfl.extensions.loops.means.matching import check_call, check_calls, name_sites
from p2pfl.extensions.loops.means.sums import MaskedSums, add_plain, encode_plain
from p2pfl.extensions.loops.means.voting import MeanVoter
from p2pfl.privacy.aggregation.masks import MIN_SENDERS, KeyExchange, SecureSumSender, SecureSumSpec, derive_masking
from p2pfl.protocol.mean_request import Sums
from p2pfl.protocol.participant import Compute, Effect, Emit

_SILENT_WAIT_S = 15.0  # a longer wait is reported. A member that has sent no status by then is not a loop.
_DECISION_WAIT_S = 120.0  # after the senders are fixed; much longer than it takes to detect a failure

Release = Callable[[str, int], None]  # the release gate; takes a description, and the senders of a secure sum or 0


@dataclass(frozen=True)
class MeanRules:
    """What applies to all calls of a run.

    Attributes:
        size: The number of sites with which the run has started.
        wait_s: How long to wait for the other sites' calls.
        exchange: This process's key for masks, or None without secure aggregation.
    """

    network: str
    size: int
    wait_s: float
    exchange: KeyExchange | None
    release: Release


class OpenCall:
    """A call of this site that waits for its totals.

    Attributes:
        totals: The decision, once there is one.
    """

    def __init__(self, board: MeanBoard, rules: MeanRules, call: MeanCall, sums: Sums, now: float) -> None:
        self._board = board
        self._rules = rules
        self._call = call
        self._sums = sums
        self._masked = None if rules.exchange is None else MaskedSums(len(sums))
        self._voter = MeanVoter(board, call, rules.size, sums.nbytes)
        self._senders: list[Tag] = []  # empty until they are fixed
        self._secure_sum = b""
        self._proposal: MeanTotals | None = None
        self._refusal: P2pflError | None = None
        self._report_at = now + _SILENT_WAIT_S
        self._give_up_at = now + rules.wait_s
        self.totals: MeanTotals | None = None

    @property
    def deadline(self) -> float:
        return min(self._report_at, self._give_up_at, self._voter.deadline)

    @property
    def has_senders(self) -> bool:
        """Whether the wait for the other sites' calls has ended."""
        return bool(self._senders)

    def advance(self, now: float) -> list[Effect]:
        """Take all steps that are possible, or raise the error that the loop receives."""
        effects: list[Effect] = []
        if self._learn():
            return effects
        if not self._senders:
            check_calls(self._board, self._call)
        self._check_can_decide(now)
        if not self._senders:
            effects += self._fix_senders(now)
        if self._senders:
            self._vote(now)
        if not self._learn() and now >= self._report_at:
            self._report_at = NEVER
            effects.append(Emit(Told(peer=self._board.own.record.peer, text=self._describe_wait())))
        return effects

    def _learn(self) -> bool:
        self.totals = self._voter.learn()
        if self.totals is not None:
            check_call(self._call, self.totals.call, "the other sites")
        return self.totals is not None

    def _check_can_decide(self, now: float) -> None:
        if self._refusal is not None:
            raise self._refusal
        if self._voter.is_outdated():
            raise NetworkError(
                "the other sites have taken this mean and the next one without this site, which was unreachable or "
                "too slow. Start all sites again. For a slow site, raise max_wait_s."
            )
        present = self._board.present_sites()
        lost = self._board.sites.keys() - present.keys()
        self._check_majority(self._rules.size - len(lost), lost)
        silent = [tag for tag, site in present.items() if site.status is None]
        if silent and now >= min(self._report_at, self._give_up_at):
            raise UsageError(
                f"mean() needs a loop at every site, but none has answered at {name_sites(self._board, silent)}. Use "
                "p2pfl.gossip on all peers."
            )

    def _check_majority(self, count: int, missing: Collection[Tag]) -> None:
        if not is_majority(count, self._rules.size):
            raise NetworkError(
                f"mean() needs a majority of the {self._rules.size} sites with which the run has started, but lacks "
                f"{name_sites(self._board, missing) or 'most of them'}. Check the output there, and start all sites "
                "again. For a slow site, raise max_wait_s."
            )

    def _describe_wait(self) -> str:
        if not self._senders:
            names = name_sites(self._board, self._awaited_callers())
            return f"waiting up to {self._rules.wait_s:g} s for {names} to call mean()"
        others = [tag for tag in self._senders if tag != self._board.me]
        return f"waiting for {name_sites(self._board, self._awaited_senders() or others)} to agree on a mean"

    # Fixing the senders

    def _awaited_callers(self) -> list[Tag]:
        return [tag for tag, site in self._board.present_sites().items() if site.call != self._call]

    def _fix_senders(self, now: float) -> list[Effect]:
        """Take the senders that another site has fixed, or else the present sites once all of them have called."""
        sites = self._board.sites
        if fixed := next(iter(self._received().values()), None):
            senders = [tag for tag in split_tags(fixed.senders) if tag in sites]
        elif not self._awaited_callers() or now >= self._give_up_at:
            senders = [tag for tag, site in self._board.present_sites().items() if site.call == self._call]
        else:
            return []
        self._check_majority(len(senders), sites.keys() - senders)
        self._senders = sorted(senders)
        self._give_up_at = now + _DECISION_WAIT_S
        if self._masked is None:
            return [self._publish(partial(encode_plain, self._sums), summed=0)]
        return self._mask(self._masked)

    def _mask(self, masked: MaskedSums) -> list[Effect]:
        if len(self._senders) < MIN_SENDERS:
            raise NetworkError(
                f"a secure mean needs at least {MIN_SENDERS} sites, or their total would reveal a site's value, but "
                f"only {name_sites(self._board, self._senders)} are left. Start all sites again."
            )
        records = [self._board.sites[tag].record for tag in self._senders]
        senders = tuple(SecureSumSender(record.peer, record.exchange, 1.0) for record in records)
        call = self._call
        purpose = f"mean {call.number} of {call.run}: {call.layout.digest.hex()}"
        spec = SecureSumSpec(self._rules.network, "", call.round, purpose, senders)
        self._secure_sum = spec.digest
        if self._board.me not in self._senders:
            return []
        assert self._rules.exchange is not None
        try:
            masking = derive_masking(spec, self._board.own.record.peer, self._rules.exchange)
        except ValueError as error:
            raise NetworkError("a secure mean has failed, because a site has announced an invalid key.") from error
        return [self._publish(partial(masked.encode, self._sums, masking), summed=len(senders))]

    def _publish(self, encode: Callable[[], bytes], summed: int) -> Effect:
        """Pass the sums through the release gate in another thread, and then post them."""

        def release() -> bytes | P2pflError:
            try:
                self._rules.release(self._call.layout.description, summed)
            except P2pflError as error:
                return error
            return encode()

        return Compute(release, self._on_released)

    def _on_released(self, result: bytes | P2pflError) -> None:
        if isinstance(result, P2pflError):
            self._refusal = result
            self._board.has_news = True
        elif self.totals is None:  # otherwise, the site may already be in its next call
            self._board.post(MeanValues(self._call, join_tags(self._senders), result, self._secure_sum))

    # Deciding

    def _received(self) -> dict[Tag, MeanValues]:
        sites = sorted(self._board.sites.items())
        return {tag: site.values for tag, site in sites if site.values and site.values.call == self._call}

    def _awaited_senders(self) -> list[Tag]:
        present, received = self._board.present_sites(), self._received()
        return [tag for tag in self._senders if tag in present and tag not in received]

    def _vote(self, now: float) -> None:
        if now >= self._give_up_at:
            raise NetworkError(
                f"mean() has failed after {_DECISION_WAIT_S:g} s of {self._describe_wait()}. Check the connections "
                "with 'p2pfl doctor', and start all sites again."
            )
        if self._proposal is None and not self._awaited_senders():
            self._proposal = self._propose_plain() if self._masked is None else self._propose_secure(self._masked)
        present = self._board.present_sites()
        turn = sum(tag < self._board.me for tag in self._senders if tag in present)
        self._voter.vote(self._proposal, turn, now)

    def _propose_plain(self) -> MeanTotals:
        received = {tag: values.numbers for tag, values in self._received().items()}
        valid = {tag: numbers for tag, numbers in received.items() if self._has_valid_weight(numbers)}
        self._check_majority(len(valid), self._board.sites.keys() - valid.keys())
        return MeanTotals(self._call, join_tags(valid), encode_plain(add_plain([*valid.values()])))

    def _has_valid_weight(self, numbers: bytes) -> bool:
        return len(numbers) == self._sums.nbytes and 0 <= add_plain([numbers])[-1] < np.inf

    def _propose_secure(self, masked: MaskedSums) -> MeanTotals:
        shares = {
            tag: values.numbers
            for tag, values in self._received().items()
            if values.secure_sum == self._secure_sum and len(values.numbers) == masked.size
        }
        if missing := [tag for tag in self._senders if tag not in shares]:
            raise NetworkError(
                f"a secure mean lacks the value of {name_sites(self._board, missing)}, because a site has failed "
                "during the call. A second attempt could reveal that site's value. Start all sites again."
            )
        totals = masked.add([shares[tag] for tag in self._senders])
        return MeanTotals(self._call, join_tags(self._senders), encode_plain(totals))
