"""Checks that the manual states each widely cited limit with the value of its constant."""

from pathlib import Path
from pkgutil import resolve_name

import pytest

ROOT = Path(__file__).resolve().parents[1]

# For each constant, the page that explains it comes first. The other files repeat the value, because their readers
# need it on the spot, or because a docstring or script cannot be formatted. All other pages link to the first.
LIMITS = {
    "protocol.messages.fields:MAX_MESH_MEMBERS": {
        "docs/concepts/large_networks.md": "network has up to {} members",
        "p2pfl/desk/web/people.js": "MAX_MESH_MEMBERS = {};",
    },
    "optimization.stopping:MAX_REPORTERS": {"docs/guides/auto.md": "more than {0} members, the losses of only {0} "},
    "recipe.auto:MAX_COMPLETE_PEERS": {"docs/guides/auto.md": "`complete` for up to {} initial peers"},
    "limits:MAX_MEMBERS": {
        "docs/concepts/large_networks.md": "up to {:,} members",
        "README.md": "at most [{:,} members]",
    },
    "protocol.messages.fields:MAX_MEMBERS_WITHOUT_GOSSIP": {
        "docs/reference/grid.md": "limits a run to {} members",
        "docs/implementers/wire_protocol.md": "rejected above {} members",
    },
    "protocol.membership.admissions:MAX_ADMISSIONS_PER_MEMBER": {
        "docs/reference/key_management.md": "admits up to {:,} machines",
        "docs/implementers/keys.md": "at most {:,} that one member has signed",
        "p2pfl/invitation/inviting.py": "can join, at most {:,}.",
        "p2pfl/desk/web/people.js": '"machines", {})',
    },
    "extensions.verdict:MAX_AUTO_ALONE_S": {"docs/guides/verdict.md": "expected to take {:g} s or more"},
    "extensions.classroom.scores:MAX_ALONE_S": {"docs/reference/web_page.md": "expected to take, {:g} s or more"},
    "learning.step.device_fit:MIN_GPU_FLOPS": {"docs/reference/gpu.md": "fewer than {:,.0f}"},
    "learning.step.device_fit:MAX_COMPARED_PARAMETERS": {"docs/reference/gpu.md": "over {:,} parameters"},
    "limits:DEFAULT_MAX_WAIT_S": {"docs/reference/networking.md": "`max_wait_s`, by default {:g} s"},
    "limits:DEFAULT_QUORUM_WAIT_S": {"docs/concepts/common_model.md": "was stopped | {:g} s |"},
    "limits:OPTIONAL_QUORUM_WAIT_S": {"docs/concepts/common_model.md": "(`--quorum-wait`) | {:g} s,"},
    "limits:MAX_MEAN_NUMBERS": {
        "docs/guides/own_loop.md": "takes up to {:,} numbers",
        "p2pfl/loop/peer/loop_peer.py": "at most {:,} numbers",
    },
    "limits:DEFAULT_INVITATION_MINUTES": {
        "docs/reference/key_management.md": "valid for {} minutes",
        "docs/tutorial.md": "expires after {} minutes",
        "p2pfl/desk/web/people.js": "minutes: {} ",
    },
    "limits:MAX_INVITATION_MINUTES": {
        "docs/reference/key_management.md": "up to {} with `--minutes`",
        "p2pfl/invitation/inviting.py": "at most {} minutes",
        "p2pfl/desk/web/people.js": '"minutes", {})',
    },
    "limits:MIN_ROWS": {
        "docs/reference/fits.md": "*small* if it is above 0 but below {} ",
        "docs/reference/privacy_limits.md": "fewer than {} of its rows",
        "docs/reference/grid.md": "categories that occur in at least {} rows",
        "docs/concepts/privacy.md": "Names that occur in at least {} rows",
        "docs/guides/statistics.md": "fewer than {} rows takes no part",
    },
    "limits:MIN_OWNERS": {
        "docs/guides/statistics.md": "At least {} machines need data",
        "docs/guides/fits.md": "at least {} owners",
        "docs/reference/fits.md": "| Owners | At least {},",
        "p2pfl/cli/grid/ask.py": "at least {} owners",
        "p2pfl/desk/web/learn_statistics.js": "MIN_OWNERS = {};",
    },
    "recipe.auto:VALIDATION_FRACTION": {"docs/guides/auto.md": "holds out {:.0%}"},
    "privacy.row_sketch:MAX_ROWS": {"docs/reference/privacy_limits.md": "up to {:,} rows per table"},
    "data.sources.row_values:MAX_ROWS": {"docs/reference/privacy_limits.md": "normalized values of {:,} rows"},
    "protocol.messages.fields:MAX_LEDGER_DIGESTS": {"docs/reference/privacy_limits.md": "latest {:,} entries"},
}


@pytest.mark.parametrize("constant", LIMITS)
def test_manual_states_the_value_of_the_constant(constant: str) -> None:
    value = resolve_name(f"p2pfl.{constant}")
    for path, phrase in LIMITS[constant].items():
        text = " ".join((ROOT / path).read_text(encoding="utf-8").split()).replace(" %", "%")
        is_stated = phrase.format(value) in text
        assert is_stated, f"{path} does not contain {phrase.format(value)!r}"
