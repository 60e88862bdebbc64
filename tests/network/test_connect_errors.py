"""Tests the explanations of errors that occur while connecting."""

import asyncio
import ssl

import aiohttp
import pytest

from p2pfl.errors import Unreachable
from p2pfl.network.http.client import fetch_status
from p2pfl.network.http.connect_errors import _explain_connect_error
from tests.support.messages import naming


def test_invalid_record_is_recognized_if_python_has_no_name_for_the_reason() -> None:
    error = ssl.SSLError(1, "[SSL] record layer failure (_ssl.c:2580)")  # from Python 3.12 with a newer OpenSSL
    assert "--insecure" in _explain_connect_error(error).text


def test_client_refuses_other_machines_if_it_cannot_choose_their_route(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(aiohttp.TCPConnector, "_create_connection")
    monkeypatch.delattr(aiohttp.BaseConnector, "_create_connection")
    monkeypatch.setattr(aiohttp.BaseConnector, "connect", lambda *_: pytest.fail("the client tried to connect"))
    with pytest.raises(Unreachable, match=naming("aiohttp", "_create_connection")):
        asyncio.run(fetch_status("peer.invalid:1"))
