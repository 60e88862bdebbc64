"""The log distinguishes measured scales from declared ones, and names each recipient of a schema once."""

import asyncio

import pytest

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.log import open_release_log
from p2pfl.budget.source import ReleaseSource
from p2pfl.data.schema.schema import InputColumnSchema, PeerSchema, encode_schema
from p2pfl.live.driver.data_messages import DataMessageLogger
from p2pfl.protocol.messages import ModelReady, Ping

ANN, BEN = "a" * 52, "b" * 52


def model_ready(*, decided=False):
    schema = PeerSchema(
        "table", "regression", columns=(InputColumnSchema("age"),), scales={"age": (60.0, 30.0)}, decided=decided
    )
    return ModelReady("recipe", "layout", (), "", meaning=encode_schema(schema))


def send(message, recipients, *, resumed=False, gate=None):
    gate, errors = gate or ReleaseGate(ReleaseSource("rows", "run")), []
    messages = DataMessageLogger(lambda: gate, errors.append, resumed=resumed)

    async def clear():
        waiting = [messages.clearance(message, peer) for peer in recipients]
        return await asyncio.gather(*(cleared() for cleared in waiting if cleared is not None))

    return asyncio.run(clear()), errors


@pytest.mark.parametrize(
    ("decided", "resumed", "kinds"),
    [(False, False, ["scales", "schema"]), (True, False, ["schema"]), (True, True, ["scales", "schema"])],
    ids=["measured", "declared", "from a checkpoint"],
)
def test_scales_are_logged_as_measured_unless_declared(decided, resumed, kinds):
    assert send(model_ready(decided=decided), [ANN, BEN, ANN], resumed=resumed) == ([True] * 3, [])
    assert [(entry.what, entry.recipients) for entry in open_release_log().entries] == [
        (kind, (ANN, BEN)) for kind in kinds
    ]


def test_other_messages_need_no_clearance():
    assert send(Ping(1), [ANN]) == ([], [])


def test_schema_is_not_sent_if_log_is_unwritable(home):
    gate = ReleaseGate(ReleaseSource("rows", "run"))
    (home / "log" / "releases.jsonl").mkdir(parents=True)
    cleared, [error] = send(model_ready(), [ANN], gate=gate)
    assert cleared == [False]
    assert "releases.jsonl" in str(error)
