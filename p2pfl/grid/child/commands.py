"""Lets a grid node control the peer in its child process.

The commands are `stop`, `peer ADDRESS`, `forwarders KEY ADDRESS…` and `key KEY BANNED_ID…`.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeAlias

from p2pfl.live.peer import Peer
from p2pfl.trust.network_key import KeyRing

CommandHandler: TypeAlias = Callable[
    [list[str]], None
]  # receives a command split into words; may be called from any thread
CommandListener: TypeAlias = Callable[[CommandHandler], None]  # starts reading commands and passes them to the callback


def make_command_handler(peer: Peer, on_stop: Callable[[], None] = lambda: None) -> CommandHandler:
    """Return a thread-safe handler that applies commands to a peer on the running event loop.

    The handler calls `on_stop` before it stops the peer.
    """
    loop = asyncio.get_running_loop()

    def on_command(words: list[str]) -> None:
        with suppress(RuntimeError):  # the run has ended and its event loop is closed
            if words == ["stop"]:
                on_stop()
                loop.call_soon_threadsafe(peer.stop)
            elif words[:1] == ["peer"]:
                loop.call_soon_threadsafe(partial(peer.add_peer, words[1], is_from_user=False))
            elif words[:1] == ["forwarders"]:
                loop.call_soon_threadsafe(peer.use_forwarders, words[2:], KeyRing.of_token(words[1]))
            elif words[:1] == ["key"]:
                ring = replace(KeyRing.of_token(words[1]), banned=frozenset(words[2:]))
                loop.call_soon_threadsafe(peer.change_key, ring)

    return on_command
