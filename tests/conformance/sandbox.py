"""Linux namespaces for one driver: its own copies of system files, and its own network with a DNS server.

As a script, it runs inside a new network namespace. It opens the sockets there, sends them to the runner, and becomes the driver.
"""

import fcntl
import os
import socket
import struct
import sys
import threading
from contextlib import suppress
from pathlib import Path

NAME, PORT = "locks.test", 7100
# The addresses that NAME can have, and that of the DNS server.
ADDRESSES, RESOLVER = ["127.0.0.2", "127.0.0.3"], "127.0.0.1"
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
DNS_HEADER_BYTES, TYPE_A, NO_SUCH_NAME = 12, 1, 3


def with_files(testbed, files: dict[str, str], command: list, *namespaces: str) -> list:
    """Returns a command that sees these contents at these paths. Each copy is in the testbed's directory, under the file's name."""
    for path, text in files.items():
        copy = testbed.directory / Path(path).name
        copy.write_text(text)
        command = ["sh", "-c", f'mount --bind "$0" {path} && exec "$@"', copy, *command]
    return ["unshare", *(["--map-root-user"] if os.getuid() else []), "--mount", *namespaces, *command]


class Resolver:
    """A DNS server that knows only NAME. Its answers may not be cached."""

    def __init__(self, server: socket.socket, addresses: list[str]) -> None:
        self.server, self.addresses, self.is_silent = server, addresses, False
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                query, client = self.server.recvfrom(512)
                if not self.is_silent:
                    self.server.sendto(self._answer(query), client)

    def _answer(self, query: bytes) -> bytes:
        name = query[DNS_HEADER_BYTES : query.index(0, DNS_HEADER_BYTES)]
        question = query[DNS_HEADER_BYTES:][: len(name) + 5]
        is_known = name.lower() == b"".join(bytes([len(label)]) + label for label in NAME.encode().split(b"."))
        addresses = self.addresses if is_known and int.from_bytes(question[-4:-2]) == TYPE_A else []
        # The flags say: a response, authoritative, with recursion. Each record points to the question's name, and has a ttl of 0.
        header = query[:2] + struct.pack("!5H", 0x8580 | (0 if is_known else NO_SUCH_NAME), 1, len(addresses), 0, 0)
        records = (struct.pack("!3HIH", 0xC000 | DNS_HEADER_BYTES, TYPE_A, 1, 0, 4) + socket.inet_aton(it) for it in addresses)
        return header + question + b"".join(records)


class Network:
    """A driver whose only endpoint is NAME. It can reach only `resolver`, and the `relays` from ADDRESSES to the `targets`.

    At first, NAME has these `addresses`.
    """

    def __init__(self, testbed, targets: list[str], addresses: list[str] = ADDRESSES[:1]) -> None:
        files = {
            "/etc/hosts": f"127.0.0.1 localhost {socket.gethostname()}\n",
            "/etc/resolv.conf": f"nameserver {RESOLVER}\n",
            "/etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
        }
        path = str(testbed.directory / "sockets")
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.bind(path)
            command = with_files(testbed, files, [sys.executable, __file__, path, *testbed.command], "--net")
            self.driver = testbed.start_driver(command, ENDPOINTS=f"{NAME}:{PORT}")
            _, descriptors, _, _ = socket.recv_fds(channel, 1, 1 + len(ADDRESSES))
        server, *listeners = (testbed.stack.enter_context(socket.socket(fileno=it)) for it in descriptors)
        self.relays = [testbed.start_relay(target, listener) for target, listener in zip(targets, listeners)]
        self.resolver = Resolver(server, addresses)


def main() -> None:
    _, path, *command = sys.argv
    server = socket.socket(type=socket.SOCK_DGRAM)
    fcntl.ioctl(server, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    server.bind((RESOLVER, 53))
    sockets = [server, *(socket.create_server((address, PORT)) for address in ADDRESSES)]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.connect(path)
        socket.send_fds(channel, [b"."], [it.fileno() for it in sockets])
    os.execvp(command[0], command)


if __name__ == "__main__":
    main()
