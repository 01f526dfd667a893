"""Distributed locks and elections with fencing tokens: the client of Leasehold.

    from leasehold_client import Client, Store

    with Client().acquire("jobs/report", wait=600) as lease:
        Store().fenced(lease).put("status", "done")

A lease is a lock that ends if its holder stops renewing it. A background thread renews it, and needs no GIL.

While `Lease.check` succeeds, the cluster has granted the resource to no conflicting holder. But a process can be
paused right after a check, and then write too late. So send `Lease.token` with every write, and let the storage refuse
old tokens. `Store` does that, and so does `Lease.fence` for PostgreSQL. If the work reads before it writes, it must also
send the token before the read. docs/databases.md shows this for other databases.

`AsyncClient` and `AsyncStore` are the same for asyncio. `leasehold_client.testing` has a cluster for your tests.
"""

from ._arguments import Options
from ._asyncio import Acquisition, AsyncClient, AsyncFencedStore, AsyncLease, AsyncLeaseSet, AsyncShard, AsyncStore
from ._blocking import Client, FencedStore, Lease, LeaseSet, Shard, Store
from ._errors import Error, Held, LeaseLost, Refused, StaleToken, Unavailable, VersionMismatch
from ._values import Entry, Grant, Holder, Mutation, ResourceStatus, Stats, grant_from_env

__all__ = [
    "Acquisition",
    "AsyncClient",
    "AsyncFencedStore",
    "AsyncLease",
    "AsyncLeaseSet",
    "AsyncShard",
    "AsyncStore",
    "Client",
    "Entry",
    "Error",
    "FencedStore",
    "Grant",
    "Held",
    "Holder",
    "Lease",
    "LeaseLost",
    "LeaseSet",
    "Mutation",
    "Options",
    "Refused",
    "ResourceStatus",
    "Shard",
    "StaleToken",
    "Stats",
    "Store",
    "Unavailable",
    "VersionMismatch",
    "grant_from_env",
]

# Tracebacks and `help` then show the public names.
for _name in __all__:
    globals()[_name].__module__ = __name__
