"""Defines the notices about means, and keeps the latest ones of each site with which the run has started."""

from dataclasses import dataclass, field
from functools import partial

import msgspec

from p2pfl.extensions.agreement.consensus.notices import PaxosVote, Tag, Tags, decode, tag_of
from p2pfl.protocol.loop_roster import Rounds
from p2pfl.protocol.mean_request import MeanLayout, MeanPlace
from p2pfl.protocol.membership.notices import MEAN_VALUES_TOPIC, MEAN_VOTE_TOPIC
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.messages.fields import Count, Digest, ShortText
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.types import PeerId

MEAN_TOPIC = "mean"


class MeanCall(msgspec.Struct, frozen=True, array_like=True):
    """A call of `mean`, which must be equal at all sites. `number` counts a loop's calls from 1."""

    run: ShortText
    number: Count
    round: Count
    layout: MeanLayout


class MeanStatus(msgspec.Struct, frozen=True, array_like=True):
    """Where a site's loop is. Every loop publishes one, so a member without it is not a loop.

    Attributes:
        call: The loop's latest call.
        trained: The rounds that the loop has ended. It is published only while another site has made more calls.
        is_in_step: Whether the loop has taken part in every round. Otherwise, its calls fall into other rounds.
        place: That of the call, or None if it matches any place.
    """

    call: MeanCall | None = None
    trained: Rounds = 0.0
    is_in_step: bool = True
    place: MeanPlace | None = None

    @property
    def calls(self) -> int:
        return 0 if self.call is None else self.call.number


class MeanValues(msgspec.Struct, frozen=True, array_like=True):
    """A site's sums for a call.

    Attributes:
        senders: The sites whose sums the author expects.
        secure_sum: The digest of the secure sum for which the numbers are masked, or empty.
    """

    call: MeanCall
    senders: Tags
    numbers: bytes
    secure_sum: Digest = b""


class MeanTotals(msgspec.Struct, frozen=True, array_like=True):
    """What the sites decide for a call: whose sums count, and their total as little-endian float64."""

    call: MeanCall
    contributors: Tags
    numbers: bytes


class MeanVote(msgspec.Struct, frozen=True, array_like=True):
    """A site's vote, whose slot is the number of the call. With `is_decided`, its value is the decision."""

    vote: PaxosVote[MeanTotals]
    is_decided: bool = False


@dataclass
class Site:
    """One process of a member, with its latest notices. They stay when it departs."""

    record: MemberRecord
    status: MeanStatus | None = None
    values: MeanValues | None = None
    vote: MeanVote | None = None
    matched_places: set[tuple[int, int]] = field(
        default_factory=set
    )  # this loop's and the site's, by their first calls

    @property
    def call(self) -> MeanCall | None:
        return None if self.status is None else self.status.call

    @property
    def place(self) -> MeanPlace | None:
        return None if self.status is None else self.status.place


_Notice = MeanStatus | MeanValues | MeanVote
_TOPICS: dict[type[_Notice], str] = {MeanStatus: MEAN_TOPIC, MeanValues: MEAN_VALUES_TOPIC, MeanVote: MEAN_VOTE_TOPIC}


class MeanBoard:
    """The sites of a run, and their notices.

    Attributes:
        first_round: That of the run, or None until this peer has entered it.
        sites: The processes with which the run has started. A restarted one has forgotten its votes, and is not listed.
        most_calls: The highest number of calls that any member has reported.
        has_news: Set when a notice or a member has changed.
    """

    def __init__(self, components: PeerComponents) -> None:
        self._components = components
        self._table = components.table
        self._processes: dict[tuple[PeerId, bytes], Site] = {}
        self.first_round: int | None = None
        self._has_unsent_notices = False
        self.me = tag_of(self._table.me.peer)
        self.own = self._find_process(self._table.me)
        self.sites: dict[Tag, Site] = {}
        self.most_calls = 0
        self.has_news = False
        for kind, topic in _TOPICS.items():
            components.notices.subscribe(topic, partial(self._on_notice, kind))
        self._table.observers.append(self._on_member_changed)

    def start(self, first_round: int) -> None:
        """List the members of the run's first round, including those that become known later."""
        self.first_round = first_round
        for member in self._table:
            self._on_member_changed(None, member)

    def _on_member_changed(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        self.has_news = True
        if new is not None and new.since is not None and new.since == self.first_round:
            self.sites.setdefault(tag_of(new.peer), self._find_process(new))

    def _find_process(self, member: MemberRecord) -> Site:
        return self._processes.setdefault((member.peer, member.exchange), Site(member))

    def _on_notice(self, kind: type[_Notice], author: PeerId, body: bytes, now: float) -> list[Effect]:
        member = self._table.get(author)
        notice = decode(body, kind)
        if member is not None and notice is not None:
            self._store(self._find_process(member), notice)
        return []

    def _store(self, site: Site, notice: _Notice) -> None:
        self.has_news = True
        match notice:
            case MeanStatus():
                site.status = notice
                self.most_calls = max(self.most_calls, notice.calls)
            case MeanValues():
                site.values = notice
            case MeanVote():
                site.vote = notice

    def post(self, notice: _Notice) -> None:
        """Publish a notice of this site."""
        self._store(self.own, notice)
        self._components.notices.post(_TOPICS[type(notice)], msgspec.msgpack.encode(notice))
        self._has_unsent_notices = True

    def flush(self) -> list[Effect]:
        """Send new notices at once in a small network. In a large one, they wait for the next batch of gossip."""
        should_send = self._has_unsent_notices and not self._table.is_large
        self._has_unsent_notices = False
        return self._components.gossip.flush() if should_send else []

    def present_sites(self) -> dict[Tag, Site]:
        """Return the sites that have neither departed, restarted nor missed a round."""
        return {tag: site for tag, site in self.sites.items() if self._is_present(site)}

    def _is_present(self, site: Site) -> bool:
        member = self._table.get(site.record.peer)
        if member is None or member.state != "member" or member.since != self.first_round:
            return False
        return member.exchange == site.record.exchange and (site.status is None or site.status.is_in_step)

    def name(self, tag: Tag) -> str:
        return self._table.display_name(self.sites[tag].record.peer)
