"""Stores and their cluster for tests, and gRPC calls to them. The stubs come from the smoke test, which must work without the test kit."""

import importlib
import itertools
import json
import os
import signal
from contextlib import contextmanager

import grpc
from grpc_tools import protoc

from conformance.smoke import PROTO, channel, generated, lease_pb, lease_rpc, refused, seconds, store_pb, store_rpc
from testkit import LEASEHOLD, TIMEOUT, Client, Cluster, Daemon, Process, json_rows, wait_for

outputs = [f"--{kind}_out={generated.name}" for kind in ("python", "grpc_python")]
assert protoc.main(["protoc", f"-I{PROTO}", *outputs, "leasehold/admin/v1/witness.proto"]) == 0
importlib.invalidate_caches()
witness_pb, witness_rpc = [importlib.import_module(f"leasehold.admin.v1.witness_{kind}") for kind in ("pb2", "pb2_grpc")]

UNREPLICATED = "postgres.allow_unreplicated = true"


class Token(int):
    """The token of a lease, with its proof. `int(token)` has no proof."""

    def __new__(cls, lease):
        token = super().__new__(cls, lease.token)
        token.proof = lease.proof
        return token


class Leases(Cluster):
    """A cluster of one node, which grants the tokens of a test."""

    def __init__(self, directory):
        super().__init__(directory, size=1)
        self.id = self.rows("status")[-1]["cluster_id"]
        node = channel(self.endpoints[0])
        self.stub, self.witness, self.held = lease_rpc.LeaseServiceStub(node), witness_rpc.WitnessServiceStub(node), {}

    def acquire(self, resource):
        """A new token. Releases the previous lease of the resource."""
        self.release(resource)
        request = lease_pb.AcquireRequest(resource=resource, request_id=os.urandom(16), ttl=seconds(3600))
        self.held[resource] = Token(self.stub.Acquire(request, timeout=TIMEOUT).lease)
        return self.held[resource]

    def release(self, resource):
        if token := self.held.pop(resource, None):
            self.stub.Release(lease_pb.ReleaseRequest(resource=resource, token=token), timeout=TIMEOUT)

    def published_count(self, counter_id):
        """The number of steps of a database's counter that the cluster has heard of. -1 if it does not know the counter."""
        counters = self.witness.ListCounters(witness_pb.ListCountersRequest(), timeout=TIMEOUT).counters
        return counters[counter_id].count if counter_id in counters else -1

    @contextmanager
    def stopped(self):
        """The node does not respond until the block ends."""
        self.nodes[0].process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.nodes[0].process.send_signal(signal.SIGCONT)

    def client(self, store):
        """The CLI, with this cluster and a store."""
        return Client(self.endpoints, store.address())


class Replica(Process):
    """A stateless store with the PostgreSQL engine."""

    numbers = itertools.count(1)

    def __init__(self, cluster, url, *settings):
        config = cluster.directory / f"replica-{next(self.numbers)}.toml"
        config.write_text(
            "\n".join(['engine = "postgres"', 'listen = "127.0.0.1:0"', f"postgres.url = {json.dumps(url)}", *settings, "[log]", 'format = "json"'])
        )
        super().__init__(cluster.directory, config.stem, [LEASEHOLD, "store", "--config", config], env=cluster.environment())

    def address(self):
        lines = lambda: [row["fields"] for row in json_rows(self.output().rpartition("\n")[0])]
        return wait_for(lambda: [line["address"] for line in lines() if line["message"] == "listening"], "a store that listens", self)[0]

    def refusal(self):
        """The output of a store that must not start."""
        wait_for(lambda: self.poll() is not None or '"listening"' in self.output(), "a store that listens or ends")
        assert self.poll(), self.output()
        return self.output()

    def stub(self):
        return stub(self.address())


def start_embedded(cluster):
    """A bound store with the embedded engine."""
    daemon = Daemon(cluster.directory, "embedded", "store", "").start(LEASEHOLD, **cluster.environment())
    bind(daemon.address, cluster)
    return daemon


def stub(address):
    return store_rpc.StoreServiceStub(channel(address))


def status(store):
    return store.Status(store_pb.StatusRequest(), timeout=TIMEOUT, wait_for_ready=True)


def fenced(resource, token):
    """The fields of a request under this token."""
    return {"resource": resource, "token": token, "proof": getattr(token, "proof", None)}


def confirmed(call):
    """Retries a call while the store gets no answer from its cluster, which happens on a busy machine. Nothing was applied then."""
    return retried(call, lambda error: "cannot ask its cluster" in error.details())


def append(store, resource, token, sequence, text, timeout=TIMEOUT):
    mutation = store_pb.Mutation(append=store_pb.Append(key="log", value=text.encode()))
    request = store_pb.WriteRequest(**fenced(resource, token), sequence=sequence, mutations=[mutation])
    return confirmed(lambda: store.Write(request, timeout=timeout))


def log_of(store, resource, token=None):
    request = store_pb.GetRequest(**fenced(resource, token), key="log")
    return confirmed(lambda: store.Get(request, timeout=TIMEOUT)).entry.value.decode()


def bind(address, cluster):
    """Binds an unbound store, without a floor."""
    if not status(stub(address)).cluster_id:
        request = store_pb.AdoptRequest(cluster_id=cluster.id, first_token=1, is_new_cluster=True)
        store_rpc.StoreAdminServiceStub(channel(address)).Adopt(request, timeout=TIMEOUT)


def retried(call, is_transient=lambda error: error.code() == grpc.StatusCode.UNAVAILABLE):
    """Retries a call while the store is unavailable, as a client library does. Returns its response."""

    def once():
        try:
            return [call()]
        except grpc.RpcError as error:
            if not is_transient(error):
                raise

    return wait_for(once, "a store that is available")[0]


@contextmanager
def replicas(cluster, *urls, settings=(), binds=True):
    """Stores that listen. In the end, each must stop without an error."""
    started = [Replica(cluster, url, *settings) for url in urls]
    for address in [replica.address() for replica in started]:
        if binds:
            bind(address, cluster)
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
