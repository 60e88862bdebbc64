"""Tests the relay's client against a small server on loopback."""

import asyncio

from aiohttp import test_utils, web

from p2pfl.relay.client import open_relay_client
from p2pfl.relay.messages import SignedItem


def test_traffic_is_the_sum_of_all_transfers():
    async def answer(request):
        await request.read()
        return web.Response(body=bytes(300))

    async def transfer_twice():
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", answer)
        async with test_utils.TestServer(app) as server, open_relay_client(f"127.0.0.1:{server.port}", "g") as client:
            for size in (100, 20):
                await client.put_opening(0, SignedItem(bytes(32), bytes(64), bytes(size)))
                await client.get_sum(0, max_bytes=1000)
            return client.bytes_sent, client.bytes_received

    assert asyncio.run(transfer_twice()) == (120, 600)
