"""Model-based tests that compare the peers' member tables with a reference derived from all claims ever made."""

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from p2pfl.errors import ProtocolError
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.membership.records import RecordVerifier, sign_record
from p2pfl.protocol.membership.table import MemberTable
from p2pfl.protocol.messages import MemberRecord
from tests.support.virtual import identity

NET = "home"
PEERS = 4
RANK = {"lobby": 0, "observer": 1, "member": 2, "dead": 3, "left": 4}
INDEX = st.integers(0, PEERS - 1)


class Membership(RuleBasedStateMachine):
    """Peers that make true and forged claims about each other. Messages can be late, duplicated, reordered or lost."""

    max_records = MAX_MEMBERS

    def __init__(self) -> None:
        super().__init__()
        self.ids = [identity(number) for number in range(PEERS)]
        self.tables = [
            MemberTable(
                MemberRecord(peer_identity.peer, str(n), f"n{n}"),
                lambda m, peer_identity=peer_identity: sign_record(m, NET, peer_identity),
                max_records=self.max_records,
            )
            for n, peer_identity in enumerate(self.ids)
        ]
        self.verifiers = [RecordVerifier(NET) for _ in self.ids]
        self.claims: list[MemberRecord] = [table.me for table in self.tables]  # the reference: all claims ever made
        # Highest incarnation in which a peer was recorded as dead or left.
        self.last_dead_incarnation: dict[str, int] = {}

    def receive(self, to: int, records: list[MemberRecord]) -> None:
        valid = []
        for record in records:
            try:
                self.verifiers[to].verify(record)
            except ProtocolError:
                continue
            valid.append(record)
        self.tables[to].merge(valid)

    @rule(about=INDEX, by=INDEX, state=st.sampled_from(["member", "dead"]), round=st.integers(0, 5))
    def claim(self, about: int, by: int, state: str, round: int) -> None:
        """Claim that another peer is a member since some round, or is dead. Any peer may do this."""
        known = self.tables[by].get(self.ids[about].peer)
        if by == about or known is None or RANK[known.state] > RANK[state]:
            return
        until = round + 2 if state == "dead" else None
        self.claims.append(self.tables[by].update(known.peer, state=state, since=round, until=until))

    @rule(peer_index=INDEX)
    def refute(self, peer_index: int) -> None:
        me = self.tables[peer_index].me
        if me.state != "left":
            self.claims.append(self.tables[peer_index].update(me.peer, incarnation=me.incarnation + 1))

    @rule(peer_index=INDEX, round=st.integers(0, 5))
    def leave(self, peer_index: int, round: int) -> None:
        if self.tables[peer_index].me.state != "left":
            self.claims.append(self.tables[peer_index].update(self.ids[peer_index].peer, state="left", until=round))

    @rule(to=INDEX, pick=st.integers(0, 1 << 20), count=st.integers(1, 3))
    def deliver(self, to: int, pick: int, count: int) -> None:
        """Deliver old or new claims, possibly more than once."""
        self.receive(to, [self.claims[(pick + i) % len(self.claims)] for i in range(count)])

    @rule(to=INDEX, pick=st.integers(0, 1 << 20), forgery=st.sampled_from(["incarnation", "left", "address", "key"]))
    def forge(self, to: int, pick: int, forgery: str) -> None:
        """Forge a field that only the peer itself may set, and check that the record is ignored."""
        genuine = self.claims[pick % len(self.claims)]
        fields: dict[str, object] = {
            "incarnation": {"incarnation": genuine.incarnation + 1},
            "left": {"state": "left", "until": 77},
            "address": {"addresses": ("6.6.6.6:1",)},
            "key": {"key": self.ids[0].public if genuine.peer != self.ids[0].peer else self.ids[1].public},
        }[forgery]
        before = list(self.tables[to])
        self.receive(to, [msgspec.structs.replace(genuine, **fields)])
        assert list(self.tables[to]) == before

    @rule(peer_index=INDEX, to=INDEX)
    def greet(self, peer_index: int, to: int) -> None:
        """Send a hello with the sender's own record to another peer."""
        if peer_index != to:
            self.tables[to].mark_greeted(self.ids[peer_index].peer)
            self.receive(to, [self.tables[peer_index].me])

    @rule(a=INDEX, b=INDEX)
    def exchange(self, a: int, b: int) -> None:
        """Exchange the full tables of two peers."""
        sent_tables = [list(self.tables[a]), list(self.tables[b])]
        self.receive(b, sent_tables[0])
        self.receive(a, sent_tables[1])
        participants = {self.ids[a].peer, self.ids[b].peer}
        assert [m for m in self.tables[a] if m.peer not in participants] == [
            m for m in self.tables[b] if m.peer not in participants
        ]

    @rule()
    def converge(self) -> None:
        """Deliver all claims to all peers, and check that their tables agree with each other and with the reference."""
        for to in range(PEERS):
            self.receive(to, self.claims)
        for peer in (peer_identity.peer for peer_identity in self.ids):
            claims = [record for record in self.claims if record.peer == peer]
            newest = max(record.incarnation for record in claims)
            rank = max(RANK[record.state] for record in claims if record.incarnation == newest)
            stored = {table.get(peer) for table in self.tables if table.me.peer != peer}
            [record] = stored
            assert record is not None
            assert (record.incarnation, RANK[record.state]) == (newest, rank)

    @invariant()
    def table_size_is_bounded(self) -> None:
        assert all(len(table) <= self.max_records for table in self.tables)

    @invariant()
    def revival_requires_higher_incarnation(self) -> None:
        for number, table in enumerate(self.tables):
            for record in table:
                key = f"{number} {record.peer}"
                if record.state in ("dead", "left"):
                    self.last_dead_incarnation[key] = max(self.last_dead_incarnation.get(key, -1), record.incarnation)
                else:
                    assert record.incarnation > self.last_dead_incarnation.get(key, -1)


class Crowded(Membership):
    """The same model with tables too small for all peers. An evicted peer must not come back to life either."""

    max_records = 3
    converge = exchange = None  # tables may disagree about evicted peers


Crowded.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestCrowded = Crowded.TestCase
TestCrowded.pytestmark = [pytest.mark.slow]
Membership.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestMembership = Membership.TestCase
TestMembership.pytestmark = [pytest.mark.fault(18), pytest.mark.slow]
