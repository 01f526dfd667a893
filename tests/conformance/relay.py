"""A TCP relay between a client and one node, which holds, delays, rewrites or resets the traffic.

It splits HTTP/2 into frames, so it can hold calls while pings pass. With HTTP/1.1 and TLS, all bytes count as calls.
"""

import select
import socket
import struct
import threading
import time
from contextlib import suppress
from typing import NamedTuple

# The kinds of traffic that a relay can hold back. CONTROL means connection-level HTTP/2 frames, such as pings, in both
# directions.
REQUESTS, RESPONSES, CONTROL = "requests", "answers", "control"
PREFACE_BYTES, HEADER_BYTES, DATA_FRAME = 24, 9, 0
# A message without fields, such as a Status request, has at most this size. It concerns no claim, and is not counted.
EMPTY_MESSAGE_BYTES = 5
# Seconds until a connection notices a change of its relay's settings.
TICK = 0.05


def connect(address):
    host, port = address.split(":")
    return socket.create_connection((host, int(port)))


class Chunk(NamedTuple):
    """A frame, or some bytes of another protocol. Empty `data` is the end of the stream."""

    kind: str
    data: bytes
    due: float


class Relay:
    """Listens at `address`, and connects each client to `target`."""

    def __init__(self, target=None, listener=None):
        self.listener = listener or socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.address, self.target = "{}:{}".format(*self.listener.getsockname()), target
        self.held, self.response_delay, self.connections = (), 0, []
        # The number of messages that have arrived while their direction was held, and while responses were delayed.
        self.withheld, self.delayed = 0, 0
        # Called with the connection and the bytes of each request, before the relay forwards them.
        self.on_request = lambda connection, data: None
        # Returns the bytes that replace a part of a response. They must have the same length.
        self.rewrite = lambda data: data
        # Says whether a connection is in a partition, and so delivers nothing.
        self.is_cut = lambda connection: False
        threading.Thread(target=self._accept, daemon=True).start()

    def hold(self, *kinds):
        """Queues these kinds of traffic, and delivers all others."""
        self.held = kinds

    def reset(self):
        """Resets all open connections, and drops their queues."""
        for connection in self.connections:
            connection.reset()

    def close(self):
        """Refuses new connections, and resets the open ones."""
        if self.listener.fileno() >= 0:
            self.listener.shutdown(socket.SHUT_RD)
        self.reset()

    def _accept(self):
        with self.listener, suppress(OSError):
            while True:
                self.connections.append(Connection(self, *self.listener.accept()))


class Connection:
    """One client's connection through a relay. `recording` has all bytes that the client has sent."""

    def __init__(self, relay, client, address):
        self.relay, self.recording, self.is_reset = relay, bytearray(), False
        self.ports = (address[1], client.getsockname()[1])
        threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def reset(self):
        self.is_reset = True

    def _serve(self, client):
        # An error on one side, such as a dead node, reaches the client as a reset.
        with client, suppress(OSError):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            is_http2 = client.recv(3, socket.MSG_PEEK | socket.MSG_WAITALL) == b"PRI"
            with connect(self.relay.target) as node:
                requests = Direction(self, REQUESTS, client, node, is_http2)
                answers = Direction(self, RESPONSES, node, client, is_http2)
                self._forward({client.fileno(): requests, node.fileno(): answers})
            if not self.is_reset:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 0, 0))
                # Drains the input, as a node does. A close with unread data is a reset, which can hide a TLS alert.
                client.shutdown(socket.SHUT_WR)
                while client.recv(1 << 16):
                    pass

    def _forward(self, directions):
        poll = select.poll()
        for source in directions:
            poll.register(source, select.POLLIN)
        while not self.is_reset and all(direction.deliver() for direction in directions.values()):
            for source, _ in poll.poll(TICK * 1000):
                if not directions[source].receive():
                    poll.unregister(source)


class Direction:
    """The queue of one direction of a connection."""

    def __init__(self, connection, kind, source, sink, is_http2):
        self.connection, self.relay, self.kind = connection, connection.relay, kind
        self.source, self.sink, self.is_http2 = source, sink, is_http2
        self.awaits_preface, self.buffer, self.queue = kind == REQUESTS, b"", []
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def receive(self):
        """Queues what has arrived. Returns false at the end of the stream."""
        received = self.source.recv(1 << 16)
        due = time.monotonic() + (self.relay.response_delay if self.kind == RESPONSES else 0)
        for kind, data, is_message in self._split(received):
            if self.kind == REQUESTS:
                self.connection.recording += data
                if is_message:
                    self.relay.on_request(self.connection, data)
            elif is_message:
                data = self.relay.rewrite(data)
                self.relay.delayed += self.relay.response_delay > 0
            self.relay.withheld += is_message and kind in self.relay.held
            self.queue.append(Chunk(kind, data, due))
        return bool(received)

    def deliver(self):
        """Sends the data that is neither held nor delayed. Returns false after the end of the stream."""
        if self.relay.is_cut(self.connection):
            return True
        held, now, chunks, rest = self.relay.held, time.monotonic(), [], []
        for chunk in self.queue:
            (chunks if chunk.kind not in held and chunk.due <= now else rest).append(chunk)
        self.queue = rest
        if chunks and not self.connection.is_reset:
            self.sink.sendall(b"".join(chunk.data for chunk in chunks))
        return all(chunk.data for chunk in chunks)

    def _split(self, received):
        """Yields the kind and the bytes of each chunk, and whether it carries a message."""
        if not received and self.buffer:
            # These bytes are not a whole frame. They may be a node's TLS alert for a client without TLS.
            yield self.kind, self.buffer, False
        if not (self.is_http2 and received):
            yield self.kind, received, bool(received)
            return
        self.buffer += received
        while len(self.buffer) >= HEADER_BYTES:
            size = PREFACE_BYTES if self.awaits_preface else HEADER_BYTES + int.from_bytes(self.buffer[:3])
            if len(self.buffer) < size:
                return
            frame, self.buffer = self.buffer[:size], self.buffer[size:]
            is_call = not self.awaits_preface and any(frame[5:HEADER_BYTES])
            self.awaits_preface = False
            is_message = is_call and frame[3] == DATA_FRAME and size > HEADER_BYTES + EMPTY_MESSAGE_BYTES
            yield self.kind if is_call else CONTROL, frame, is_message
