"""Tests the relay's client against a small server on loopback."""

import asyncio

from aiohttp import web

from p2pfl.relay.client import open_relay_client
from p2pfl.relay.messages import SignedItem


def test_traffic_is_the_sum_of_all_transfers():
    async def answer(request):
        if request.method == "PUT":
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        await request.read()
        return web.Response(body=bytes(300))

    async def transfer_twice():
        server = await asyncio.get_running_loop().create_server(web.Server(answer), "127.0.0.1", 0)
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with server, open_relay_client(address, "g") as client:
            for size in (100, 20):
                await client.put_opening(0, SignedItem(bytes(32), bytes(64), bytes(size)))
                await client.get_sum(0, max_bytes=1000)
        return client.bytes_sent, client.bytes_received

    assert asyncio.run(transfer_twice()) == (120, 600)
