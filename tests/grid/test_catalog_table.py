"""Tests that catalog tables converge despite lost and repeated records, and that no node can forge or evict records."""

from collections.abc import Sequence
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.grid.catalog.cards import (
    MAX_CATALOG_BYTES,
    MAX_DATASETS,
    Catalog,
    DatasetCard,
    MockSample,
    ModelCard,
    SignedCatalog,
    sign_catalog,
    verify_catalog,
)
from p2pfl.grid.catalog.catalog_table import OFFLINE_AFTER_S, CatalogDigest, CatalogTable
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.publication.search import FoundModels
from p2pfl.trust.identity import Identity

OWNERS = [Identity(bytes([number]) * 32) for number in range(1, 5)]
ALICE, BOB, CAROL, DAVE = OWNERS
DIGITS = Schema(task="classification", shape=(1, 2, 2), dtype="uint8", outputs=2, labels=("0", "1"))


def make_card(owner: Identity, name: str = "digits", **fields: object) -> DatasetCard:
    return DatasetCard(owner=owner.peer, name=name, schema=DIGITS, samples=100, **fields)  # type: ignore[arg-type]


def signed_catalog(owner: Identity, version: int, *names: str, network: str = "home") -> SignedCatalog:
    entries = tuple(make_card(owner, name) for name in names)
    return sign_catalog(Catalog(owner=owner.peer, network=network, version=version, entries=entries), owner)


def names(table: CatalogTable) -> list[str]:
    return [card.name for card in table.datasets]


def rejection_reasons(table: CatalogTable, *records: SignedCatalog) -> list[str]:
    """Merge records that must all be rejected, and return the reason codes."""
    errors: list[ProtocolError] = []
    assert table.merge(records, 0, errors.append) == []
    return [error.reason for error in errors]


def synchronize(first: CatalogTable, second: CatalogTable, now: float = 0) -> None:
    """Exchange missing records in both directions, encoding them as on the wire."""
    for sender, receiver in ((first, second), (second, first)):
        digest = msgspec.msgpack.decode(msgspec.msgpack.encode(receiver.digest()), type=CatalogDigest)
        updates = msgspec.msgpack.decode(msgspec.msgpack.encode(sender.updates_for(digest)), type=list[SignedCatalog])
        receiver.merge(updates, now)


RECORDS = [
    signed_catalog(owner, version, *sets)
    for owner in OWNERS
    for version, sets in ((1, ["a"]), (2, ["a", "b"]), (2, ["c"]), (3, []), (4, ["d"]))
]


@pytest.mark.exhaustive
@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.lists(st.sampled_from(RECORDS), max_size=12), min_size=2, max_size=4),
    st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3)), max_size=6),
)
def test_tables_converge_despite_reordering_duplication_and_loss(
    received: Sequence[Sequence[SignedCatalog]], contacts: Sequence[tuple[int, int]]
) -> None:
    tables = [CatalogTable("home") for _ in received]
    for table, records in zip(tables, received, strict=True):
        for signed in records:
            table.merge([signed], 0)
    for first, second in contacts:
        synchronize(tables[first % len(tables)], tables[second % len(tables)])
    for _ in tables:  # a chain of n tables needs up to n passes
        for first, second in pairwise(tables):
            synchronize(first, second)
    reference = CatalogTable("home")
    reference.merge([signed for records in received for signed in records], 0)
    for table in tables:
        assert table.digest() == reference.digest()
        assert table.datasets == reference.datasets
        assert table.updates_for(reference.digest()) == []


def test_older_version_does_not_replace_newer_version() -> None:
    table = CatalogTable("home")
    assert table.merge([signed_catalog(ALICE, 2, "new"), signed_catalog(ALICE, 1, "old")], 0) == [ALICE.peer]
    assert names(table) == ["new"]


def test_replayed_record_does_not_restore_withdrawn_dataset() -> None:
    table = CatalogTable("home")
    table.merge(
        [
            signed_catalog(ALICE, 1, "scans", "notes"),
            signed_catalog(ALICE, 2, "notes"),
            signed_catalog(ALICE, 1, "scans", "notes"),
        ],
        0,
    )
    assert names(table) == ["notes"]
    table.merge([signed_catalog(ALICE, 3), signed_catalog(ALICE, 2, "notes")], 0)
    assert names(table) == []


def test_forged_and_foreign_records_are_rejected() -> None:
    table = CatalogTable("home")
    table.merge([signed_catalog(ALICE, 1, "scans")], 0)
    stolen = sign_catalog(Catalog(owner=ALICE.peer, network="home", version=9), BOB)
    inside = sign_catalog(Catalog(owner=BOB.peer, network="home", version=9, entries=(make_card(ALICE),)), BOB)
    forged = msgspec.structs.replace(stolen, key=ALICE.public)
    foreign = signed_catalog(ALICE, 9, network="other")
    assert rejection_reasons(table, stolen, inside, forged, foreign) == [
        "foreign record",
        "foreign record",
        "bad signature",
        "foreign record",
    ]
    assert names(table) == ["scans"]


def test_invalid_record_does_not_block_valid_records() -> None:
    table = CatalogTable("home")
    forged = msgspec.structs.replace(signed_catalog(ALICE, 1, "a"), signature=bytes(64))
    assert table.merge([forged, signed_catalog(BOB, 1, "b")], 0) == [BOB.peer]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        b"\x91" * 5000,
        msgspec.msgpack.encode({"owner": ALICE.peer, "network": "home", "version": -1}),
        msgspec.msgpack.encode({"owner": ALICE.peer, "network": "home", "version": 1, "entries": [1]}),
    ],
)
def test_signed_body_that_is_not_catalog_is_malformed(body: bytes) -> None:
    signed = SignedCatalog(key=ALICE.public, signature=ALICE.sign(b"p2pfl catalog 1\n" + body), body=body)
    assert rejection_reasons(CatalogTable("home"), signed) == ["malformed message"]


ENCODED_CATALOG = msgspec.msgpack.encode(
    Catalog(
        owner=ALICE.peer,
        network="home",
        version=1,
        entries=(make_card(ALICE, tags=("é",)), make_card(ALICE, "b")),
        models=(
            ModelCard(
                owner=ALICE.peer,
                name="reader",
                digest="0" * 64,
                file_bytes=9,
                graph="0" * 32,
                shape=(4,),
                task="regression",
                outputs=1,
                recipe={"lr": 0.5, "secure": True, "steps": 3, "model": "mlp"},
            ),
        ),
    )
)


@pytest.mark.exhaustive
@settings(max_examples=300, deadline=None)
@given(st.lists(st.tuples(st.integers(0, len(ENCODED_CATALOG) - 1), st.integers(0, 255)), min_size=1, max_size=4))
def test_mutated_signed_body_yields_catalog_or_protocol_error(changes: Sequence[tuple[int, int]]) -> None:
    body = bytearray(ENCODED_CATALOG)
    for position, value in changes:
        body[position] = value
    signed = SignedCatalog(key=ALICE.public, signature=ALICE.sign(b"p2pfl catalog 1\n" + body), body=bytes(body))
    table, errors = CatalogTable("home"), list[ProtocolError]()
    accepted = table.merge([signed], 0, errors.append)
    assert len(accepted) + len(errors) == 1
    assert all(str(card.schema) for card in table.datasets)
    assert repr(FoundModels(table.models))


def test_duplicate_dataset_names_are_malformed() -> None:
    assert rejection_reasons(CatalogTable("home"), signed_catalog(ALICE, 1, "a", "a")) == ["malformed message"]


def test_oversized_record_is_rejected_before_decoding() -> None:
    oversized = SignedCatalog(key=ALICE.public, signature=bytes(64), body=bytes(MAX_CATALOG_BYTES + 1))
    assert rejection_reasons(CatalogTable("home"), oversized) == ["message too long"]


def test_mock_with_wrong_size_for_schema_is_rejected() -> None:
    good = make_card(ALICE, mock=MockSample(rows=2, inputs=bytes(8), targets=bytes(16)))
    wire = msgspec.msgpack.encode(good).replace(b"\xc4\x08" + bytes(8), b"\xc4\x07" + bytes(7))
    with pytest.raises(msgspec.ValidationError, match="wrong size for 2 rows"):
        msgspec.msgpack.decode(wire, type=DatasetCard)


def test_datasets_per_owner_are_limited() -> None:
    entries = tuple(make_card(ALICE, f"set{number}") for number in range(MAX_DATASETS + 1))
    flood = Catalog(owner=ALICE.peer, network="home", version=1, entries=entries)
    with pytest.raises(UsageError, match="32 per owner"):
        sign_catalog(flood, ALICE)
    body = msgspec.msgpack.encode(flood)
    signed = SignedCatalog(key=ALICE.public, signature=ALICE.sign(b"p2pfl catalog 1\n" + body), body=body)
    assert rejection_reasons(CatalogTable("home"), signed) == ["malformed message"]


def test_catalog_is_republished_only_when_changed() -> None:
    table, other = CatalogTable("home", ALICE.peer), CatalogTable("home")
    assert not table.publish([], ALICE, 100)
    assert table.publish([make_card(ALICE, "a")], ALICE, 100)
    assert not table.publish([make_card(ALICE, "a")], ALICE, 200)
    synchronize(table, other)
    assert table.publish([make_card(ALICE, "b")], ALICE, 50)  # the clock has jumped backward
    synchronize(table, other)
    assert names(other) == ["b"]


def test_restarted_owner_publishes_higher_version() -> None:
    other, restarted = CatalogTable("home"), CatalogTable("home", ALICE.peer)
    other.merge([signed_catalog(ALICE, 10**12, "old")], 0)
    restarted.publish([make_card(ALICE, "new")], ALICE, 1)
    synchronize(restarted, other)
    assert names(restarted) == ["old"]
    assert restarted.publish([make_card(ALICE, "new")], ALICE, 2)
    synchronize(restarted, other)
    assert (names(restarted), names(other)) == (["new"], ["new"])


def test_sybil_owners_do_not_evict_known_owners() -> None:
    table = CatalogTable("home", ALICE.peer, max_owners=3)
    table.merge([signed_catalog(ALICE, 1, "alice"), signed_catalog(BOB, 1, "bob")], 0)
    table.record_contact(BOB.peer, 0)
    sybil_records = [signed_catalog(Identity(bytes([number, 9] * 16)), 1, "flood") for number in range(20)]
    later = 10 * OFFLINE_AFTER_S
    assert len(table.merge(sybil_records, later)) == 1
    assert names(table).count("flood") == 1
    assert {"alice", "bob"} <= set(names(table))
    assert table.digest().full
    # An owner with direct contact still gets a slot, by evicting an owner that was never contacted.
    table.record_contact(CAROL.peer, later)
    assert table.merge([signed_catalog(CAROL, 1, "carol")], later) == [CAROL.peer]
    assert sorted(names(table)) == ["alice", "bob", "carol"]


def test_full_table_receives_only_records_of_known_owners_and_sender() -> None:
    full, other = CatalogTable("home", ALICE.peer, max_owners=1), CatalogTable("home", BOB.peer)
    full.merge([signed_catalog(ALICE, 1, "a")], 0)
    other.merge([signed_catalog(BOB, 1, "b"), signed_catalog(CAROL, 1, "c")], 0)
    assert [verify_catalog(signed, "home").owner for signed in other.updates_for(full.digest())] == [BOB.peer]


def test_large_update_is_split_into_batches() -> None:
    sender, receiver = CatalogTable("home"), CatalogTable("home")
    sender.merge([signed_catalog(owner, 1, "a") for owner in OWNERS], 0)
    for _ in OWNERS:
        updates = sender.updates_for(receiver.digest(), max_bytes=1)
        assert len(updates) == 1
        receiver.merge(updates, 0)
    assert receiver.digest() == sender.digest()


def test_silent_owner_is_offline_but_stays_in_table() -> None:
    table = CatalogTable("home", DAVE.peer)
    table.merge([signed_catalog(ALICE, 1, "a")], 0)
    assert table.is_offline(ALICE.peer, 0)  # known only through other nodes
    table.record_contact(ALICE.peer, 5)
    assert not table.is_offline(ALICE.peer, 5 + OFFLINE_AFTER_S)
    assert table.is_offline(ALICE.peer, 6 + OFFLINE_AFTER_S)
    assert not table.is_offline(DAVE.peer, 1e9)
    assert names(table) == ["a"]


def test_banned_owner_is_removed_and_not_readmitted() -> None:
    table = CatalogTable("home")
    table.merge([signed_catalog(ALICE, 1, "a"), signed_catalog(BOB, 1, "b")], 0)
    table.set_banned([ALICE.peer])
    table.merge([signed_catalog(ALICE, 2, "a")], 0)
    assert names(table) == ["b"]
