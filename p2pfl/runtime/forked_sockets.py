"""Provides an event loop whose sockets are closed in forked children, such as the workers of a `DataLoader`.

A child's copy would keep a connection or a port open after this process has closed it or has died.
"""

import asyncio
import os
import selectors
from contextlib import suppress
from typing import Any
from weakref import WeakSet


class _RecordingSelector(selectors.DefaultSelector):
    """A selector that remembers every file that it has watched, because the loop unregisters a paused socket."""

    def __init__(self) -> None:
        super().__init__()
        self.inodes: dict[int, int] = {}  # by descriptor; another inode shows that the descriptor has been reused
        _selectors.add(self)

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        self.inodes[key.fd] = os.fstat(key.fd).st_ino
        return key


_selectors: WeakSet[_RecordingSelector] = WeakSet()


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop whose sockets forked children do not keep."""
    return asyncio.SelectorEventLoop(_RecordingSelector()) if hasattr(os, "fork") else asyncio.new_event_loop()


def _close_inherited_sockets() -> None:
    """Replace the sockets with the null device. Their descriptors stay taken, since socket objects still own them."""
    for selector in _selectors:
        for descriptor, inode in selector.inodes.items():
            with suppress(OSError):  # the socket is closed
                if os.fstat(descriptor).st_ino == inode:
                    null = os.open(os.devnull, os.O_RDWR)
                    os.dup2(null, descriptor, inheritable=False)
                    os.close(null)
    _selectors.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_sockets)
