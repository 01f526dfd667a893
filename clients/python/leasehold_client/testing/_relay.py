"""A program that runs `leasehold dev` behind a TCP relay. Its argument is the path of `leasehold`.

It prints the addresses of the relay, the node and the store. Then it reads the commands "cut", "reconnect" and "stop",
and confirms the first two. It is a process of its own, because a test can fork, hold the GIL or patch the sockets.
"""

import asyncio
import os
import sys
from asyncio import StreamReader, StreamWriter
from contextlib import closing, suppress
from subprocess import PIPE, Popen

# `leasehold dev` exits when this command does. `cat` exits when this process does, even after SIGKILL.
_COMMAND = ["sh", "-c", 'echo "$LEASEHOLD_ENDPOINTS $LEASEHOLD_STORE"; exec cat']


class Relay:
    def __init__(self) -> None:
        self.node = ""
        self.is_cut = False
        self.clients: set[StreamWriter] = set()

    async def serve(self, from_client: StreamReader, to_client: StreamWriter) -> None:
        self.clients.add(to_client)
        with closing(to_client), suppress(OSError, asyncio.CancelledError):
            if self.node and not self.is_cut:
                from_node, to_node = await asyncio.open_connection(*self.node.split(":"))
                await asyncio.gather(self.copy(from_client, to_node), self.copy(from_node, to_client))
        self.clients.remove(to_client)

    async def copy(self, source: StreamReader, target: StreamWriter) -> None:
        with closing(target):
            while (data := await source.read(1 << 16)) and not self.is_cut:
                target.write(data)
                await target.drain()

    async def read_commands(self) -> None:
        commands = StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
        while (command := await commands.readline()) in (b"cut\n", b"reconnect\n"):
            self.is_cut = command == b"cut\n"
            if self.is_cut:
                for client in self.clients:
                    client.transport.abort()
            print("done", flush=True)


async def main(binary: str) -> None:
    relay, test = Relay(), os.getppid()
    server = await asyncio.start_server(relay.serve, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    # Without --advertise, clients would learn the node's own address, and bypass the relay.
    command = [binary, "dev", "--nodes", "1", "--advertise", address, "--", *_COMMAND]
    with Popen(command, stdin=PIPE, stdout=PIPE, text=True) as dev:
        assert dev.stdout
        if addresses := await asyncio.to_thread(dev.stdout.readline):
            relay.node, store = addresses.split()
            print(address, relay.node, store, flush=True)
            commands = asyncio.create_task(relay.read_commands())
            # EOF on stdin is not enough, because a forked child of a killed test keeps the pipe open.
            while not commands.done() and os.getppid() == test:
                await asyncio.wait([commands], timeout=0.5)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
