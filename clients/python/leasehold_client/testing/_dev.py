"""The process of `leasehold dev --control`, and the exchange of commands with it."""

import json
import threading
from subprocess import PIPE, Popen


class DevProcess:
    """The servers run until `close`, or until this process dies. `addresses` are those of the relay, node and store."""

    def __init__(self, binary: str) -> None:
        # In its own session, so that the cluster still serves the test's cleanup after Ctrl-C.
        self._process = Popen([binary, "dev", "--control"], stdin=PIPE, stdout=PIPE, start_new_session=True)
        self._lock = threading.Lock()
        # More than one reply is unread if an exception, such as a test's timeout, has interrupted a call.
        self._unread = 1
        try:
            self.addresses = self._read_reply()
        except BaseException:
            self.close()
            raise

    def call(self, *command: str) -> list[str]:
        """Sends a command, and returns the values of its reply."""
        assert self._process.stdin
        with self._lock:
            self._process.stdin.write(json.dumps(command).encode() + b"\n")
            self._unread += 1
            self._process.stdin.flush()
            return self._read_reply()

    def call_unless_closed(self, command: str) -> None:
        if self._process.returncode is None:
            self.call(command)

    def close(self) -> None:
        # Closing stdin is not enough, because a forked child may keep the pipe open.
        self._process.terminate()
        self._process.communicate()

    def _read_reply(self) -> list[str]:
        assert self._process.stdout
        while self._unread:
            if not (line := self._process.stdout.readline()):
                advice = "see its stderr, and check that leasehold is not older than this package"
                raise RuntimeError(f"`leasehold dev --control` exited: {advice}")
            self._unread -= 1
        status, *values = json.loads(line)
        if status != "ok":
            raise (ValueError if status == "refused" else RuntimeError)(values[0])
        return list(values)
