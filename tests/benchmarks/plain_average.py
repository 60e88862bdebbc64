"""An exact average by slices over the TLS of asyncio, as a baseline for `large_average`.

It rejects non-finite values before they reach the model. It has no HTTP, deadlines, recovery or diagnostics.
"""

import asyncio
import math
import socket

import torch

CHUNK_BYTES = 1 << 18


class Connection(asyncio.BufferedProtocol):
    """A connection that sends tensors, and receives into tensors without a copy."""

    def connection_made(self, transport):
        self.transport = transport
        self.writable = asyncio.Event()
        self.writable.set()
        self.filled = asyncio.Event()
        self.remaining = memoryview(bytearray(1))
        transport.write(b".")  # each side reads this byte, and then pauses until it has a tensor to fill

    def pause_writing(self):
        self.writable.clear()

    def resume_writing(self):
        self.writable.set()

    def get_buffer(self, sizehint):
        return self.remaining

    def buffer_updated(self, nbytes):
        self.remaining = self.remaining[nbytes:]
        if not self.remaining:
            self.transport.pause_reading()
            self.filled.set()

    async def exchange(self, outgoing, incoming):
        self.remaining = incoming.numpy().data.cast("B")
        self.filled.clear()
        self.transport.resume_reading()
        data = outgoing.numpy().data.cast("B")
        for start in range(0, len(data), CHUNK_BYTES):
            await self.writable.wait()
            self.transport.write(data[start : start + CHUNK_BYTES])
        await self.filled.wait()
        assert math.isfinite(torch.dot(incoming, incoming))

    async def confirm(self):
        """Wait until the other side has received everything, since nothing is sent while the event loop is stopped."""
        await self.exchange(torch.zeros(1), torch.zeros(1))
        await self.exchange(torch.zeros(1), torch.zeros(1))


class PlainAverager:
    """Averages a vector in place. The number of peers must divide its length."""

    def __init__(self, weights, rank, peers):
        self.slices = weights.view(peers, -1)
        self.received = torch.empty_like(self.slices)
        self.rank = rank
        self.connections = {}

    async def add_peer(self, rank, sock, credentials):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        loop = asyncio.get_running_loop()
        if self.rank < rank:
            _, connection = await loop.connect_accepted_socket(Connection, sock, ssl=credentials.server_context)
        else:
            tag, context = credentials.client_contexts()[0]
            _, connection = await loop.create_connection(Connection, sock=sock, ssl=context, server_hostname=tag)
        await connection.filled.wait()
        self.connections[rank] = connection

    async def average(self):
        peers = self.connections.items()
        own = self.slices[self.rank]
        await asyncio.gather(*(peer.exchange(self.slices[rank], self.received[rank]) for rank, peer in peers))
        for rank in self.connections:
            own += self.received[rank]
        own /= len(self.slices)
        await asyncio.gather(*(peer.exchange(own, self.received[rank]) for rank, peer in peers))
        await asyncio.gather(*(peer.confirm() for _, peer in peers))
        for rank in self.connections:
            self.slices[rank] = self.received[rank]
