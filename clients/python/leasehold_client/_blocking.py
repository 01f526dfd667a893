"""The blocking API, for threads and greenlets."""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType

from . import _native
from ._arguments import Duration, Request, text
from ._shared import BaseClient, BaseFencedStore, BaseLease, BaseStore, Holder, logging_failure
from ._waiting import block_on


class Client(BaseClient):
    """A client of one Leasehold cluster.

    One client is enough for a program. All threads can share it, and it renews all its leases over one connection.
    It also works in a forked child, with a connection of its own and without the leases of the parent.

    Leaving `with` closes the client. A program that releases its leases need not close it.
    """

    def acquire(
        self,
        resource: str,
        *,
        ttl: Duration | None = None,
        wait: Duration = 0,
        shared: bool = False,
        slots: int | None = None,
        lock_delay: Duration = 0,
        note: str = "",
    ) -> Lease:
        """Acquires a lease, and renews it in the background until it is released or lost.

            with client.acquire("jobs/report", wait=600) as lease:
                write(report, token=lease.token)

        Durations are seconds or a timedelta, of at most 24 hours. An exception during the wait, such as
        KeyboardInterrupt, cancels the claim. For an election, pass `wait=math.inf` and the address as `note`.

        If no node serves, a wait that outlasts the client's `timeout` logs the cause to "leasehold_client", as a
        warning and at most once a minute.

        Args:
            resource: The name to lock, such as "jobs/report".
            ttl: How long the lease lasts without a renewal, so how long others wait for a dead holder. It does not
                limit the work. Default: 30 s, or the cluster's `ttl_max` if that is less.
            wait: How long to wait in the queue, which is first come, first served. 0 fails at once if the resource
                is held. `math.inf` waits for ever, also while the cluster cannot be reached.
            shared: Asks for a lease for reading. Any number of clients can hold one, but never beside a writer.
            slots: Asks for one of this many slots, as of a semaphore. All clients should name the same count.
            lock_delay: How long the resource stays closed after the lease has ended in any way but a release. This
                gives late writes time to arrive at data that cannot check tokens.
            note: A text for other clients, such as this holder's address: one line of at most 1,024 bytes.

        Raises:
            Held: The resource did not become free within `wait`.
            Refused: The cluster refused for another reason, such as a missing right.
            Unavailable: The cluster gave no definite answer in time.
            ValueError: An argument is not allowed.
        """
        call = self._native.acquire(Request(resource, ttl, wait, shared, slots, lock_delay, note))
        try:
            return Lease(block_on(call))
        except BaseException:
            # A signal handler can also raise just after the grant.
            if call.result:
                call.result.end(work_stopped=True)
            raise

    def get(self, resource: str) -> list[Holder]:
        """Returns the holders of a resource, oldest first and at most 101. The list is empty if there is none.

        Raises:
            Refused: This client may not inspect the resource.
            Unavailable: The cluster gave no answer in time.
        """
        return [Holder(*holder) for holder in block_on(self._native.get(text("resource", resource)))]

    def observe(self, resource: str) -> Iterator[Holder | None]:
        """Follows the holder of an exclusive lease, such as the leader of an election.

        The endless iterator first yields the current holder, or None if there is none. Then it waits for each change:
        another holder, another note, or None. After a long outage it skips to the current holder.

        The iterator raises the errors of `get`. After the first result, it waits out an outage without an error, and
        logs it like `acquire`.
        """
        return _Observer(self._native.observe(text("resource", resource)))

    def close(self) -> None:
        """Abandons all leases of this client, and makes its waiting and later acquires fail with the reason "CLOSED".

        `get` and `observe` go on.

        Raises:
            Unavailable: The cluster gave no answer in time. The leases are lost anyway. `with` only logs this.
        """
        block_on(self._native.close())

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with logging_failure("a client's leases"):
            self.close()


class _Observer(Iterator[Holder | None]):
    def __init__(self, native: _native.Observer) -> None:
        self._native = native

    def __next__(self) -> Holder | None:
        holder = block_on(self._native.next())
        return None if holder is None else Holder(*holder)


class Lease(BaseLease):
    """A lease from `Client.acquire`. Any thread can use it.

    Leaving `with` ends the lease:

    * Normally, it releases the lease. If the cluster does not answer, that is only logged, to "leasehold_client".
    * If the lease was lost meanwhile, it raises `LeaseLost`, because a part of the block ran without the lease.
    * After an exception, it abandons the lease and lets the exception pass.

    Garbage collection and the exit of the program end no lease, because its work may go on. A lease that the program
    leaves behind expires after its ttl. In a forked child, the lease is lost, and ending it there sends nothing.
    """

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is lost or released, and returns True. Returns False if `timeout` passes first.

            while not lease.wait_lost(timeout=5):
                lead()
        """
        return block_on(self._wait_lost(timeout))

    def set_note(self, note: str) -> None:
        """Replaces the note that other clients see. An empty text removes it.

        Raises:
            LeaseLost: The lease is over.
            Unavailable: The cluster gave no answer in time. The note may still be set.
        """
        block_on(self._set_note(note))

    def release(self) -> None:
        """Ends the lease, and says that its work has stopped. So the next holder need not wait for the lock-delay.

        The lease is lost from the start of this call. If it was lost or released before, the call does nothing.

        Raises:
            Unavailable: The cluster gave no answer in time. The client keeps trying until the lease has expired.
        """
        if call := self._end(work_stopped=True):
            block_on(call)

    def abandon(self) -> None:
        """Like `release`, but the lock-delay applies. Use it if a request of the work may still be under way."""
        if call := self._end(work_stopped=False):
            block_on(call)

    def __enter__(self) -> Lease:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if call := self._leave(kind):
            with logging_failure(self.resource):
                block_on(call)


class Store(BaseStore):
    """A client of the Leasehold store: keys and values that refuse the writes of a late holder.

    Threads and forked children can share it, like a `Client`.
    """

    def fenced(self, lease: Lease) -> FencedStore:
        """Returns the keys of the lease's resource or slot. Each request for them carries the lease's token."""
        return FencedStore(self, lease)


class FencedStore(BaseFencedStore):
    """Reads and writes under one lease, from `Store.fenced`. Writes keep their order. A shared lease can only read.

    Each method can raise:
        StaleToken: The store has seen a newer lease. Nothing was written.
        LeaseLost: The client already knows that the lease is over. Nothing was written.
        Unavailable: No answer came in time. A write may still be applied, but never after a later one.
    """

    def get(self, key: str) -> bytes | None:
        """Returns a value, or None if there is none. No earlier holder can change it after this read."""
        return block_on(self._get(key))

    def put(self, key: str, value: bytes | str) -> None:
        """Sets a value. A str is stored as UTF-8."""
        block_on(self._put(key, value))

    def delete(self, key: str) -> None:
        """Removes a key, if it exists."""
        block_on(self._delete(key))
