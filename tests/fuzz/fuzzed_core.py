"""Builds the `PeerCore` to fuzz: a peer in the lobby that has no connections yet."""

from functools import partial

from p2pfl.extensions.classroom.protocol import RunControl, RunRole
from p2pfl.extensions.initial_weights.protocol import WeightSelection
from p2pfl.extensions.stopping.protocol import StoppingExtension
from p2pfl.protocol.membership.membership import MemberConfig
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.starting.lobby import LobbyConfig
from p2pfl.trust.network_key import KeyRing
from tests.fuzz.message_targets import KEY, LOCAL, NETWORK, REQUESTED_SETTINGS, local_record


def make_core() -> PeerCore:
    rank = KeyRing(KEY).rank
    member = MemberConfig(
        local_record(),
        LOCAL,
        NETWORK,
        "a" * 26,
        key_rank=rank,
        admissions=(),
        requested_settings=REQUESTED_SETTINGS,
        max_body=1 << 20,
    )
    core = PeerCore(CoreConfig(member, LobbyConfig(REQUESTED_SETTINGS)))
    core.attach(partial(RunControl, RunRole()))
    core.attach(WeightSelection)
    core.attach(StoppingExtension)
    return core
