"""Limits how often a proxy receives a password that it rejects, because a few failed logins can lock an account."""

import asyncio
import socket
import time
from dataclasses import dataclass

from p2pfl.network.addresses.proxy import LoginRejected, Proxy

_FIRST_PAUSE_S = 300.0  # it doubles with every rejection, so at most three logins fail in half an hour
_TRIAL_S = 1.0  # time for which other connections wait for the answer to an untested login
_POLL_INTERVAL_S = 0.02  # a lock would not work, because connections may come from several event loops


@dataclass
class _Login:
    """What is known about a login at a proxy. The times are those of `time.monotonic`."""

    is_accepted: bool = False
    trial_until: float = 0.0
    rejection: str = ""
    rejection_fix: str = ""
    rejection_count: int = 0
    paused_until: float = 0.0


_logins: dict[tuple[str, str], _Login] = {}


async def open_tunnel(proxy: Proxy, sock: socket.socket, address: str) -> None:
    """Call `Proxy.open_tunnel`, or repeat its error if the proxy has recently rejected the password."""
    if not proxy.login:
        return await proxy.open_tunnel(sock, address)
    login = _logins.setdefault((proxy.address, proxy.login), _Login())
    while not login.is_accepted and time.monotonic() < login.trial_until:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_INTERVAL_S)
    if time.monotonic() < login.paused_until:
        raise LoginRejected(login.rejection, login.rejection_fix)
    login.trial_until = login.trial_until or time.monotonic() + _TRIAL_S  # silent addresses do not add up
    try:
        await proxy.open_tunnel(sock, address)
        login.is_accepted, login.rejection_count = True, 0
    except LoginRejected as error:
        if time.monotonic() >= login.paused_until:  # concurrent rejections count once
            login.paused_until = time.monotonic() + _FIRST_PAUSE_S * 2**login.rejection_count
            login.is_accepted = False
            login.rejection = error.problem
            login.rejection_fix = error.fix
            login.rejection_count += 1
        raise
    finally:
        login.trial_until = 0.0
