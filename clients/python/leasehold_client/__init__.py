"""Distributed locks and elections with fencing tokens: the client of Leasehold.

    from leasehold_client import Client, Store

    with Client().acquire("jobs/report", wait=600) as lease:
        Store().fenced(lease).put("status", "done")

A lease is a lock that ends if its holder stops renewing it. A background thread renews it, and needs no GIL.

While `Lease.check` succeeds, the cluster has granted the resource to no conflicting holder. But a process can be
paused right after a check, and then write too late. So send `Lease.token` with every write, and let the storage refuse
old tokens. `Store` does that, and so does the fence for PostgreSQL.

`AsyncClient` and `AsyncStore` are the same for asyncio.
"""

from ._asyncio import Acquisition, AsyncClient, AsyncFencedStore, AsyncLease, AsyncStore
from ._blocking import Client, FencedStore, Lease, Store
from ._errors import Error, Held, LeaseLost, Refused, StaleToken, Unavailable
from ._shared import Holder

__all__ = [
    "Acquisition",
    "AsyncClient",
    "AsyncFencedStore",
    "AsyncLease",
    "AsyncStore",
    "Client",
    "Error",
    "FencedStore",
    "Held",
    "Holder",
    "Lease",
    "LeaseLost",
    "Refused",
    "StaleToken",
    "Store",
    "Unavailable",
]

# Tracebacks and `help` then show the public names.
for _name in __all__:
    globals()[_name].__module__ = __name__
