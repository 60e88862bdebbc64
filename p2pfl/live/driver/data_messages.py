"""Passes control messages that describe a peer's data (schemas, scales, losses) through the release gate."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import lru_cache, partial
from typing import NamedTuple

import msgspec

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.log import ReleaseKind
from p2pfl.data.schema.schema import (
    PeerSchema,
    column_scales,
    decode_agreed_schema,
    decode_network_facts,
    decode_peer_schema,
)
from p2pfl.data.tables.declarations.specification import TablePreprocessing
from p2pfl.errors import P2pflError, ProtocolError
from p2pfl.printable import format_names
from p2pfl.protocol.loop_roster import LoopNotice
from p2pfl.protocol.loss_reports import LOSS_TOPICS, VALIDATION_LOSS, decode_report
from p2pfl.protocol.membership.notices import LOBBY_TOPIC, LOOP_TOPIC, MEANING_TOPIC
from p2pfl.protocol.messages import (
    Extension,
    Goodbye,
    Hello,
    Join,
    MembershipUpdate,
    Message,
    ModelReady,
    Notice,
    RunDescriptor,
    Start,
)
from p2pfl.protocol.schema_types import CLASS_COUNT, MaskScales
from p2pfl.protocol.starting.lobby_gossip import decode_lobby_notice
from p2pfl.protocol.starting.schema_agreement import UNSPECIFIED_SCHEMA
from p2pfl.types import PeerId

_FINGERPRINT = "a fingerprint of the data"
_MAX_COLUMN_NAMES = 32  # maximum number of column names in one log entry


class _Content(NamedTuple):
    """One kind of information that a message reveals about the local data. See `ReleaseLogEntry` for the fields."""

    what: ReleaseKind
    columns: str
    summed: int = 0


class DataMessageLogger:
    """A logger that records, once per recipient, what a run's control messages reveal about the local data.

    Attributes:
        scale_request: The latest request for this peer to contribute to a masked sum of column scales.
    """

    def __init__(
        self,
        gate: Callable[[], ReleaseGate | None],
        fail: Callable[[Exception], None],
        *,
        resumed: bool,
        me: PeerId = "",
        members: Callable[[], Iterable[PeerId]] = tuple,
    ) -> None:
        """Create the logger. Nothing is logged while `gate` returns None.

        Args:
            fail: Callback that ends the run if the gate raises an error.
            resumed: Whether the schema comes from a checkpoint, which does not record if it was declared or measured.
            me: This peer's ID, by which its own notices are recognized.
            members: Returns the other members, all of which receive a notice.
        """
        self._me = me
        self._members = members
        self._gate = gate
        self._fail = fail
        self._resumed = resumed
        self.scale_request: MaskScales | None = None
        self._logged: set[tuple[_Content, PeerId]] = set()
        self._pending: set[tuple[_Content, PeerId]] = set()
        self._write_lock = asyncio.Lock()

    def clearance(self, message: Message, peer: PeerId) -> Callable[[], Awaitable[bool]] | None:
        """Return an async function that logs what a message reveals to `peer`, or None if there is nothing new to log.

        Implements `control_links.Clearance`.
        """
        gate = self._gate()
        if gate is None:
            return None
        needed = {(content, peer) for content in self._revealed_contents(message)}
        for notice in message.notices if isinstance(message, MembershipUpdate) else ():
            if notice.peer == self._me:
                contents = self._notice_contents(notice)
                needed |= {(content, member) for content in contents for member in (peer, *self._members())}
        needed -= self._logged
        self._pending |= needed
        return partial(self._log, gate, needed) if needed else None

    async def _log(self, gate: ReleaseGate, needed: set[tuple[_Content, PeerId]]) -> bool:
        """Write the missing release log entries, and return whether the message may be sent.

        All recipients that are waiting for the same content share one entry.
        """
        async with self._write_lock:
            for content in sorted({content for content, _ in needed - self._logged}):
                waiting = {key for key in self._pending if key[0] == content}
                recipients = dict.fromkeys(sorted(peer for _, peer in waiting), "")
                kind, columns, summed = content
                try:
                    await asyncio.to_thread(gate.release, kind, recipients, columns=columns, summed=summed, public=True)
                except P2pflError as error:
                    self._fail(error)
                    return False
                self._logged |= waiting
                self._pending -= waiting
        return True

    def _notice_contents(self, notice: Notice) -> tuple[_Content, ...]:
        if notice.topic in LOSS_TOPICS:
            return self._revealed_contents(Extension(VALIDATION_LOSS, notice.body))
        if notice.topic == LOOP_TOPIC:
            is_adaptive = msgspec.msgpack.decode(notice.body, type=LoopNotice).weighting == "adaptive"
            return (_Content("scores", "the number of rows, and the size of each class"),) if is_adaptive else ()
        if notice.topic == MEANING_TOPIC:
            return (_Content("schema", "the names of the classes, and the model's configuration"),)
        ready = decode_lobby_notice(notice.body).ready if notice.topic == LOBBY_TOPIC else None
        return () if ready is None else self._revealed_contents(ready)

    def _revealed_contents(self, message: Message) -> tuple[_Content, ...]:
        match message:
            case ModelReady(meaning=schema, data=fingerprint, share=share):
                contents = _local_schema_contents(schema, bool(fingerprint), self._resumed)
                if share and self.scale_request is not None:
                    columns = format_names(self.scale_request.columns, _MAX_COLUMN_NAMES, overflow_label="more columns")
                    is_counts = self.scale_request.columns[0].startswith(CLASS_COUNT)
                    columns = "the size of each class" if is_counts else columns
                    return (*contents, _Content("scales", columns, len(self.scale_request.secure_sum.senders)))
                return contents
            case Goodbye(refusal=refusal) if refusal:
                return (_Content("schema", "which columns or classes do not fit those of the network"),)
            case Extension(kind, body) if kind == VALIDATION_LOSS:
                report = decode_report(body)
                return (_Content("validation", "", report.senders),) if report.loss else ()
            case Join(data=fingerprint):
                return _local_schema_contents(UNSPECIFIED_SCHEMA, bool(fingerprint), self._resumed)
            case Hello(running=RunDescriptor(meaning=schema)) | Start(running=RunDescriptor(meaning=schema)):
                return _agreed_schema_contents(schema)
            case _:
                return ()


@lru_cache(maxsize=8)
def _local_schema_contents(encoded: bytes, has_fingerprint: bool, resumed: bool) -> tuple[_Content, ...]:
    """Return the kinds of information that a peer reveals by sending its local schema."""
    if encoded in (b"", UNSPECIFIED_SCHEMA):
        local_schema = PeerSchema("array", "regression")
    else:
        local_schema = decode_peer_schema(encoded)
    is_declared = local_schema.decided and not resumed
    has_guessed_types = (
        local_schema.dates
        or local_schema.open_task
        or local_schema.texts
        or local_schema.spare_texts
        or any(column.traits for column in local_schema.columns)
    )

    # Each description is listed if its value is truthy.
    parts = {
        "column names": local_schema.columns or local_schema.texts,
        "categories": any(column.categories for column in local_schema.columns),
        "guessed column types": has_guessed_types,
        "that the target is never negative": local_schema.target_shape,
        "that the target is skewed": local_schema.target_shape == "skewed",
        "that the table is small": local_schema.is_small,
        "declared column scales": is_declared and local_schema.scales,
        "declared units": local_schema.units,
        "class names": local_schema.classes,
        "the image size": local_schema.shape,
        "the range of features": local_schema.features,
        "the text format": local_schema.form,
        "scales that members agreed on": local_schema.kept,
        _FINGERPRINT: has_fingerprint,
    }
    schema = _Content("schema", ", ".join(name for name, present in parts.items() if present))
    scaled_columns = ""
    if not is_declared:
        scaled_columns = format_names([*local_schema.scales], _MAX_COLUMN_NAMES, overflow_label="more columns")
    scales = _Content("scales", scaled_columns)
    return tuple(content for content in (schema, scales) if content.columns)


@lru_cache(maxsize=8)
def _agreed_schema_contents(encoded: bytes) -> tuple[_Content, ...]:
    """Return the kinds of information that a peer reveals by sending the schema agreed on for the run.

    The peer's local data may have contributed to that schema.
    """
    if encoded in (b"", UNSPECIFIED_SCHEMA):
        return ()
    try:
        common, has_counts = decode_agreed_schema(encoded), bool(decode_network_facts(encoded).class_counts)
    except ProtocolError:  # a malformed schema came from another peer, so it reveals no local data
        return ()
    statistics = []
    if isinstance(common, TablePreprocessing) and column_scales(common):
        statistics.append("column scales")
    if has_counts:
        statistics.append("class sizes")
    description = "the agreed schema"
    if statistics:
        description += " with its " + " and ".join(statistics)
    return (_Content("schema", description),)
