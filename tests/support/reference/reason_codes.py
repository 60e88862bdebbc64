"""Generates docs/reference/reason_codes.md from the tables in `p2pfl.reasons`."""

import re

from p2pfl import reasons
from tests.support.reference.formatting import bullets, page

_INTRODUCTION = """\
When a peer rejects or drops something that came from another machine, it records a *reason code*. A code is a short,
fixed phrase that you can match in scripts and dashboards. This page explains every code, and
[Troubleshoot connections between peers](../guides/troubleshooting.md) covers the common problems.

Reason codes appear in these places:

- The `reason` field of the [events](events.md) `ShareRejected` and `Refusal`, and the `refused` field of `CallAnswered`
- The keys of `failures` in [summary.json](run_files.md#summaryjson)
- The `reason` label of the [Prometheus metrics](prometheus.md)
- The output of `--verbose`
- The rejections that peers send to each other (see [Wire protocol](../implementers/wire_protocol.md))

The events `Warned`, `PeerGone` and `Finished` also have a `reason` field, whose values are listed with each event. The
findings of `p2pfl doctor` have separate codes, which are listed in [Networking](networking.md)."""
_SECTIONS = (
    ("Connections", "These codes explain why a connection or an HTTP request was rejected.", reasons.CONNECTION),
    ("Handshake", "These codes explain why the first message on a connection was rejected.", reasons.HELLO),
    ("Control messages", "These codes explain why a later message on a connection was rejected.", reasons.MESSAGE),
    ("Models", "These codes explain why a neighbor's model was not downloaded or not averaged.", reasons.SHARE),
    ("Discovery", "These codes explain why a multicast announcement was ignored.", reasons.ANNOUNCEMENT),
    ("Relay", "These codes are reported by a [relay](../guides/relay.md) and by its members.", reasons.RELAY),
    ("Grid requests", "These codes apply to requests between the nodes of a [grid](../guides/grid.md).", reasons.CALL),
    ("Proposed models", "These codes explain why a data owner rejected the model in a proposal.", reasons.GRAPH),
    ("Training on the grid", "These codes explain why a data owner could not fulfill a request.", reasons.TRAINING),
    ("Remote tensors", "These codes apply to [remote tensors](../guides/remote_tensors.md).", reasons.STORE),
)
# A quoted command, a flag or an environment variable.
_CODE = re.compile(r"(?<!\w)'((?:p2pfl|ulimit) [^']+)'|(--[a-z][a-z-]*|P2PFL_\w+)")


def render() -> str:
    """Return the Markdown source of the page."""
    assert {code for _, _, table in _SECTIONS for code in table} == set(reasons.EXPLANATIONS), "a table has no section"
    blocks = [_INTRODUCTION]
    for title, introduction, table in _SECTIONS:
        items = [_format_item(code, table[code]) for code in sorted(table, key=str.lower)]
        blocks += [f"## {title}", introduction, bullets(items)]
    return page("Reason codes", *blocks)


def _format_item(code: str, explanation: str) -> str:
    text = _CODE.sub(lambda match: f"`{match[1] or match[2]}`", explanation)
    return f"`{code}`: {text}"
