"""The exceptions and warnings. The native module uses them too."""

from __future__ import annotations

import logging

from . import _native


def logger() -> logging.Logger:
    # No logger is created at import time, because `logging.config` disables the loggers that exist already.
    return logging.getLogger("leasehold_client")


def inform(message: str, *values: object) -> None:
    logger().info(message, *values)


def warn(message: str, *values: object) -> None:
    logger().warning(message, *values)


def log_exception(message: str, *values: object) -> None:
    logger().exception(message, *values)


def warn_unreachable(resource: str, token: int) -> None:
    warn(
        "the lease on %s (token %d) was garbage collected without a release, so it is no longer renewed and expires "
        "after its ttl; use `with`, or keep the lease until you release it",
        _native.quote(resource),
        token,
    )


class Error(Exception):
    """The base of this package's exceptions. A bad argument raises `ValueError` or `TypeError` instead.

    Attributes:
        reason: The stable name of the error, such as "HELD". The proto files list the servers' reasons. The client
            adds "LEASE_LOST", "CLOSED" after `close`, "FENCE_NOT_INSTALLED" if a database lacks the SQL fence, and
            "USED_AFTER_FORK" for a call that a forked child has inherited.
            A newer server can add reasons. Such an error is `Unavailable` after retries, or `Refused` if the server
            says that nothing was applied. Otherwise it has this class, and the request may have taken effect.
        metadata: Machine-readable details, such as {"resource": "jobs/report"}.
    """

    def __init__(self, message: str, reason: str = "", metadata: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.metadata = metadata or {}


class Refused(Error):
    """A definite rejection by the cluster or the store. No attempt of the request can take effect later."""


class Held(Refused):
    """The lease was not acquired, because the resource is not free.

    The reason is "HELD" without a wait, "WAIT_OVER" after one, or "IN_LOCK_DELAY". The metadata has "holder" and
    "token" if this client may see them, and "same_client" if this client is the holder.
    """


class VersionMismatch(Refused):
    """A key does not have its `expected_version`. Nothing was written. Read the key again."""


class Unavailable(Error):
    """No definite response came in time. A write may still be applied. An acquire is cancelled in the background."""


class LeaseLost(Error):
    """The lease is permanently lost, and another client may hold the resource. Stop the work.

    The message has the cause, such as the last renewal error with its address, or the length of a pause. A block with
    `cancel_on_notice` also raises this after a stop notice has cancelled it.
    """


class StaleToken(LeaseLost, Refused):
    """The store or a database has refused the token as too old, so the lease is lost. Stop the work.

    Nothing was written. After `fence`, the transaction can only be rolled back, and `__cause__` is the driver's error.

    The reason is "STALE_TOKEN" if the storage has seen a newer lease, or the token does not hold the resource. It is
    "BELOW_FLOOR" if the storage was restored or pruned since the grant.
    """
