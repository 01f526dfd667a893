"""Stores for tests, and gRPC calls to them. The stubs come from the smoke test, which must work without the test kit."""

import itertools
import json
from contextlib import contextmanager

from conformance.smoke import channel, refused, store_pb, store_rpc
from testkit import LEASEHOLD, TIMEOUT, Process, json_rows, wait_for


class Replica(Process):
    """A stateless store with the PostgreSQL engine."""

    numbers = itertools.count(1)

    def __init__(self, directory, url, *settings):
        config = directory / f"replica-{next(self.numbers)}.toml"
        config.write_text(
            "\n".join(['engine = "postgres"', 'listen = "127.0.0.1:0"', f"postgres.url = {json.dumps(url)}", *settings, "[log]", 'format = "json"'])
        )
        super().__init__(directory, config.stem, [LEASEHOLD, "store", "--config", config])

    def address(self):
        lines = lambda: [row["fields"] for row in json_rows(self.output().rpartition("\n")[0])]
        return wait_for(lambda: [line["address"] for line in lines() if line["message"] == "listening"], "a store that listens", self)[0]

    def refusal(self):
        """The output of a store that must not start."""
        wait_for(lambda: self.poll() is not None or '"listening"' in self.output(), "a store that listens or ends")
        assert self.poll(), self.output()
        return self.output()

    def stub(self):
        return store_rpc.StoreServiceStub(channel(self.address()))


def append(store, resource, token, sequence, text, timeout=TIMEOUT):
    mutation = store_pb.Mutation(append=store_pb.Append(key="log", value=text.encode()))
    return store.Write(store_pb.WriteRequest(resource=resource, token=token, sequence=sequence, mutations=[mutation]), timeout=timeout)


def log_of(store, resource, token=None):
    return store.Get(store_pb.GetRequest(resource=resource, key="log", token=token), timeout=TIMEOUT).entry.value.decode()


def bind(address, cluster_id="test"):
    """Binds an unbound store, without a floor. Returns its address."""
    if not store_rpc.StoreServiceStub(channel(address)).Status(store_pb.StatusRequest(), timeout=TIMEOUT, wait_for_ready=True).cluster_id:
        store_rpc.StoreAdminServiceStub(channel(address)).Adopt(store_pb.AdoptRequest(cluster_id=cluster_id, first_token=1), timeout=TIMEOUT)
    return address


@contextmanager
def replicas(directory, *urls, settings=(), cluster_id="test"):
    """Stores that listen, and are bound unless `cluster_id` is None. In the end, each must stop without an error."""
    started = [Replica(directory, url, *settings) for url in urls]
    for address in [replica.address() for replica in started]:
        if cluster_id:
            bind(address, cluster_id)
    yield started
    for replica in started:
        replica.terminate()
        replica.finish()


def reason(call):
    """The reason in the ErrorInfo of a call that must be refused."""
    return refused(call)[1].reason


def reason_of(error):
    def call():
        raise error

    return reason(call)
