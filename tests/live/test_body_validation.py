"""Tests that a downloaded body is only accepted if its safetensors header exactly matches the local model layout."""

import asyncio
import hashlib
import json

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from p2pfl.averaging.method import make_method
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.live.driver.control_links import TrafficCounters
from p2pfl.live.driver.model_transfer import ModelTransfer
from p2pfl.network.buffers import BufferPool
from p2pfl.network.memory import MemoryNetwork
from p2pfl.network.transport import Link, TransportHandlers, body_from_blocks
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import Event, Fetch, Fetched, FetchFailed
from p2pfl.vectors.layout import module_layout
from tests.support.small_share import AVERAGING, LAYOUT

VECTOR = torch.arange(7.0)
VALID_BODY = LAYOUT.header + VECTOR.numpy().tobytes()


async def _hang_up(link: Link) -> None:
    await link.close("nothing to say")


def fetch_body(
    body: bytes,
    declared_size: int | None = None,
    averaging: PeerAverager = AVERAGING,
    pool: BufferPool | None = None,
    **changes: object,
) -> Event:
    """Download a body whose offer has the correct hash and the given or true size, and return the resulting event."""
    events: list[Event] = []

    async def run() -> None:
        memory = MemoryNetwork()
        local, remote = memory.create_transport(), memory.create_transport()
        idle = TransportHandlers(_hang_up, lambda token, peer: None, lambda token, peer, size: None, lambda: b"")
        sender = TransportHandlers(
            _hang_up,
            lambda token, peer: body_from_blocks(memoryview(body)),
            lambda token, peer, size: None,
            lambda: b"",
        )
        transfer = ModelTransfer(
            "me",
            local,
            pool or BufferPool(),
            TrafficCounters(),
            lambda peer: None,
            events.append,
            lambda event: None,
        )
        transfer.averaging = averaging
        offer = ModelOffer(
            kind="share",
            round=0,
            token="0.x",
            bytes=len(body) if declared_size is None else declared_size,
            recipe="r",
            view="v",
            layout=averaging.layout.digest,
            degree=1,
            payload=hashlib.sha256(body).digest(),
        )
        async with local.serve(idle), remote.serve(sender):
            await transfer.fetch(Fetch("sender", remote.addresses, replace(offer, **changes)))

    asyncio.run(run())
    (event,) = events
    return event


def body_with_header(header: dict[str, object]) -> bytes:
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text + VALID_BODY[len(LAYOUT.header) :]


def entry(shape: list[int], begin: int, end: int) -> dict[str, object]:
    return {"dtype": "F32", "shape": shape, "data_offsets": [begin, end]}


DUPLICATE_NAME_BODY = LAYOUT.header[:-1].replace(b'"b"', b'"a"') + LAYOUT.header[-1:] + VALID_BODY[len(LAYOUT.header) :]
INVALID_BODIES = {
    "truncated": VALID_BODY[:-1],
    "tail": VALID_BODY + b"\0",
    "empty": b"",
    "length 2^63": (1 << 63).to_bytes(8, "little") + VALID_BODY[8:],
    "overlap": body_with_header({"a": entry([2, 3], 0, 24), "b": entry([], 20, 24)}),
    "order": body_with_header({"b": entry([], 24, 28), "a": entry([2, 3], 0, 24)}),
    "reshaped": body_with_header({"a": entry([3, 2], 0, 24), "b": entry([], 24, 28)}),
    "twice": DUPLICATE_NAME_BODY,
    "100,000 tensors": b"",  # built inside the test, because it is large
}


def test_body_with_local_layout_header_is_accepted() -> None:
    event = fetch_body(VALID_BODY)
    assert isinstance(event, Fetched)
    assert torch.equal(event.vector, VECTOR)


@pytest.mark.parametrize(
    "tensors",
    [
        [(torch.bfloat16, 800_001)],
        [(torch.bfloat16, 3), (torch.float32, 600_000), (torch.float16, 1)],
        [(torch.float64, 5), (torch.float16, 300_001), (torch.float32, 300_001)],
        [(torch.bfloat16, 1), *[(torch.bfloat16, 0)] * 20],
    ],
    ids=["bfloat16", "mostly float32", "with float64", "longer than in float32"],
)
def test_narrow_tensors_are_widened_within_one_pooled_buffer(tensors) -> None:
    draws = torch.Generator().manual_seed(0)
    values = [torch.randn(size, generator=draws).to(dtype) for dtype, size in tensors]
    layout = module_layout(torch.nn.ParameterList(values), "refuse", any_dtype=True)
    body = layout.header + b"".join(value.view(torch.uint8).numpy().tobytes() for value in values)
    pool = BufferPool()
    event = fetch_body(body, averaging=PeerAverager(make_method(), layout), pool=pool)
    assert isinstance(event, Fetched)
    assert torch.equal(event.vector.double(), torch.cat([value.double() for value in values]))
    assert (pool.allocated, pool.num_free) == (1, 0)


def test_masked_snapshot_is_rejected() -> None:
    event = fetch_body(LAYOUT.masked_header + VECTOR.numpy().tobytes(), kind="snapshot", masked=b"m" * 16)
    assert isinstance(event, FetchFailed)
    assert event.reason == "malformed header"


@pytest.mark.system
@pytest.mark.fault(43)
@pytest.mark.parametrize("case", INVALID_BODIES)
@pytest.mark.parametrize("fake_size", [False, True], ids=["true size declared", "expected size declared"])
def test_body_with_foreign_header_is_rejected_despite_valid_hash(case: str, fake_size: bool) -> None:
    body = INVALID_BODIES[case]
    if case == "100,000 tensors":
        body = body_with_header({f"t{number}": entry([0], 0, 0) for number in range(100_000)})
    event = fetch_body(body, len(VALID_BODY) if fake_size else None)
    assert isinstance(event, FetchFailed)
    assert event.reason in ("wrong size", "malformed header")
    assert (event.reason == "malformed header") == (len(body) == len(VALID_BODY))


@pytest.mark.slow
@pytest.mark.fault(43)
@given(index=st.integers(0, len(LAYOUT.header) - 1), change=st.integers(1, 255))
def test_changing_any_header_byte_is_rejected(index: int, change: int) -> None:
    body = bytearray(VALID_BODY)
    body[index] ^= change
    event = fetch_body(bytes(body))
    assert isinstance(event, FetchFailed)
    assert event.reason == "malformed header"
