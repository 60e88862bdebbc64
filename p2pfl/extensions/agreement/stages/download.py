"""Obtains the weights of a proposed or agreed result: from a member, or from a peer that is in its next run."""

from collections.abc import Iterable, Mapping

from p2pfl.extensions.agreement.consensus.notices import MAX_VOTERS, Record, Status, Tag, split_tags
from p2pfl.extensions.agreement.consensus.own_sums import may_reveal_one_model
from p2pfl.extensions.agreement.consensus.proposals import (
    DISTANT_RESULT,
    REVEALING_RESULT,
    find_holders,
)
from p2pfl.extensions.agreement.consensus.quorum import Quorum
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.extensions.agreement.runs.config import SEARCH_S
from p2pfl.extensions.agreement.runs.handover import ResultReceiver
from p2pfl.extensions.agreement.stages.final_models import FinalModels
from p2pfl.extensions.agreement.stages.transfers import NamedModel, Transfers
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.peer.lifecycle import LINGER_S
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.types import PeerId

_SPREAD_S = 2.0  # time for the weights to reach a linked member, before this peer links to a distant holder
_NAME_BYTES = 16


def result_name(digest: bytes) -> str:
    """Return the name by which a result is requested."""
    return digest[:_NAME_BYTES].hex()


class ResultDownload:
    """One member's attempts to get a result's weights. `statuses` has the present members, including this one.

    Attributes:
        needed_links: The holder to which this peer needs a link, if any.
    """

    def __init__(
        self,
        components: PeerComponents,
        context: RoundContext,
        quorum: Quorum,
        models: FinalModels,
        transfers: Transfers,
        receiver: ResultReceiver,
    ) -> None:
        self._components = components
        self._context = context
        self._quorum = quorum
        self._models = models
        self._transfers = transfers
        self._other_run_receiver = receiver
        self._no_link_timer = WaitTimer()
        self._idle_timer = WaitTimer()
        self.needed_links: list[PeerId] = []

    def _holders(self, digest: bytes, statuses: Mapping[Tag, Status]) -> list[PeerId]:
        """Return the IDs of the members that can send the model with a hash."""
        return [self._quorum.members[tag].peer for tag in find_holders(digest, statuses)]

    def find_withheld(self, others: Mapping[Tag, Status], agreed: Record | None) -> set[bytes]:
        """Return the hashes of the offered or agreed models that no holder may send to this peer."""
        withholding = self._transfers.withholding
        if not withholding:
            return set()
        wanted = {status.model.hash for status in others.values() if status.model}
        if agreed is not None:
            wanted.add(agreed.hash)
        withheld = set()
        for digest in wanted - self._models.by_hash.keys():
            holders = self._holders(digest, others)
            if holders and withholding.issuperset(holders):
                withheld.add(digest)
        return withheld

    def _would_reveal_one_model(self, record: Record, statuses: Mapping[Tag, Status]) -> bool:
        """Return whether this peer could work out one member's model from a result and its own secure sums.

        The voters check this too, but only for the sums that the members' statuses describe.
        """
        context = self._context
        if not context.rules.secure:
            return False
        return may_reveal_one_model(record, context.me, statuses, context.history.find_sum(record.round))

    def explain_refusal(self, proposed: Record, statuses: Mapping[Tag, Status]) -> str:
        """Return why this peer must not download a proposed result, or an empty string if it may."""
        if self._would_reveal_one_model(proposed, statuses):
            return "the proposed model and this peer's secure sum could together reveal another member's model"
        return ""

    def advance(self, record: Record | None, statuses: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Take the next step toward the weights of a result, once there is one and this peer has finished training.

        Others may download the result from then on. If this peer needs the weights and may see them, it verifies them
        if they have arrived, and otherwise requests them. Every call recomputes `needed_links`.
        """
        models = self._models
        local = self._components.lifecycle.final_model
        self.needed_links = []
        if record is None or local is None:
            return []
        models.downloadable.add(record.hash)
        if models.is_known(record.hash) or self._would_reveal_one_model(record, statuses):
            return []
        name = result_name(record.hash)
        if name in self._transfers.received:
            return models.verify_and_keep(record.hash, self._transfers.received.pop(name), local)
        vector = self._other_run_receiver.take_model()
        if vector is not None:
            return models.verify_and_keep(record.hash, NamedModel(vector, record.round), local)
        self._request(name, self._holders(record.hash, statuses), now)
        return []

    def _request(self, name: str, holders: list[PeerId], now: float) -> None:
        """Ask the holders and the peers of later runs for a model. If no holder is linked for a while, link to one."""
        self._transfers.request(name, holders, now)
        has_frozen_parameters = self._transfers.missing_frozen_digest == ""  # peers of later runs do not send them
        if has_frozen_parameters and not self._transfers.is_downloading(name):
            self._other_run_receiver.request(now)
        is_linked = any(self._components.links.is_connected(peer) for peer in holders)
        self._no_link_timer.run_while(not is_linked, now)
        if self._no_link_timer.has_run_for(_SPREAD_S, now):
            self.needed_links = holders[:1]

    def find_problem(
        self, record: Record, members: Iterable[Tag], statuses: Mapping[Tag, Status], limit_s: float, now: float
    ) -> str:
        """Return why the agreed model will not arrive, or an empty string if it still may."""
        if record.hash in self._models.refused:  # this peer has found the model too far from its own
            return DISTANT_RESULT
        wait_s, problem = self._timeout_and_reason(record, members, statuses, limit_s)
        if self._would_reveal_one_model(record, statuses):
            may_be_truncated = len(split_tags(record.contributors)) == MAX_VOTERS
            if not may_be_truncated:
                return REVEALING_RESULT
            problem = REVEALING_RESULT  # unless a status that confirms the contributors arrives in time
        is_busy = self._transfers.is_busy or self._other_run_receiver.is_busy or bool(self._models.unchecked)
        self._idle_timer.run_while(not is_busy, now)
        return problem if self._idle_timer.has_run_for(wait_s, now) else ""

    def _timeout_and_reason(
        self, record: Record, members: Iterable[Tag], statuses: Mapping[Tag, Status], limit_s: float
    ) -> tuple[float, str]:
        """Return how many seconds to wait for the agreed model, and what to report if it has not arrived by then."""
        refusing = self._transfers.withholding | self._other_run_receiver.refusing
        present_sources = set(self._holders(record.hash, statuses)) - refusing
        if present_sources or self._other_run_receiver.sources:
            wait_s = max(limit_s, 2 * LINGER_S)
            return wait_s, f"no agreed model arrived within {wait_s:g} s"
        known = [self._quorum.members[tag] for tag in members if tag in self._quorum.members]
        possible_sources = [member for member in known if member.peer not in (self._context.me, *refusing)]
        if any(member.state != "left" for member in possible_sources):
            return limit_s, f"no member with the agreed model was present for {limit_s:g} s"
        search_s = SEARCH_S if possible_sources else 0.0  # a member that has left may be found in its next run
        return search_s, "the members have left or may not send the agreed model to this peer"
