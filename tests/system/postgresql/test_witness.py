"""What a store with `engine = "postgres"` learns from its cluster: which tokens are real, whether its database went back, and what to prune."""

import itertools
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from conformance.smoke import refused as refusal
from conformance.smoke import store_pb
from servers import Server, add_standby, fence, install, refused, slow_link
from stores import UNREPLICATED, Replica, append, confirmed, fenced, log_of, reason, replicas, retried, start_embedded, status
from testkit import TIMEOUT, Client, run, wait_for

SKIPPED_REVISIONS = 1 << 40


def write_and_publish(cluster, store, resource, token, sequence, text):
    """Appends, and waits until the cluster has heard of a later step of the counter. Returns the revision."""
    before = retried(lambda: status(store))
    revision = retried(lambda: append(store, resource, token, sequence, text)).revision
    wait_for(lambda: cluster.published_count(before.counter_id) > before.counter_count, "a step of the counter")
    return revision


def final_reason(call):
    """Why a call is refused once the store can use its database again. No attempt may succeed."""
    return wait_for(lambda: {reason(call)} - {"DATABASE_UNAVAILABLE"}, "a final refusal").pop()


def wait_until_unbound(store):
    wait_for(lambda: not retried(lambda: status(store)).cluster_id, "an unbound store")


def snapshot(server, standby=None):
    """Copies the files of a server. Returns a function that restores them, on the same timeline."""
    copy = server.directory / "snapshot"
    server.stop()
    run("cp", "--archive", server.data, copy)
    server.start()

    def restore():
        server.stop()
        server.data = copy
        server.start()
        if standby:
            standby.stop()
            add_standby(server, "rebuilt")

    return restore


def test_a_token_that_no_lease_has_changes_nothing(primary, cluster):
    with replicas(cluster, primary.url("store"), settings=[UNREPLICATED]) as [replica]:
        store, ended = replica.stub(), int(cluster.acquire("job"))
        token, foreign = cluster.acquire("job"), cluster.acquire("other")
        for forged in ended, foreign, 10 * token:
            assert [reason(lambda: append(store, "job", forged, 1, "x")), reason(lambda: log_of(store, "job", forged))] == 2 * ["STALE_TOKEN"]
        assert primary.sql("select * from leasehold.mark") == []
        assert append(store, "job", token, 1, "x").revision == 1


@pytest.mark.parametrize("repair", ["adopt", "raise_floor"])
@pytest.mark.parametrize("is_replicated", [False, True])
def test_a_physical_restore_unbinds_the_store_until_an_operator_accepts_the_loss(primary, cluster, is_replicated, repair):
    standby = add_standby(primary, "standby") if is_replicated else None
    start = lambda: Replica(cluster, primary.url("store"), *[UNREPLICATED] * (not is_replicated))
    with replicas(cluster, primary.url("store"), settings=[UNREPLICATED] * (not is_replicated)) as [replica]:
        store, old = replica.stub(), cluster.acquire("job")
        write_and_publish(cluster, store, "job", old, 1, "old")
        restore = snapshot(primary, standby)
        assert retried(lambda: log_of(store, "job", int(old))) == "old"
        lost = write_and_publish(cluster, store, "job", cluster.acquire("job"), 1, ", lost")
        late = lambda store: {final_reason(lambda: append(store, "job", token, 2, ", late")) for token in (old, int(old))}
        assert late(store) == {"STALE_TOKEN"}

        restore()
        assert late(store) == {"UNBOUND"}
        assert reason(lambda: log_of(store, "job")) == "UNBOUND", "it must not serve old values"

    with cluster.stopped():
        replica = start()
        assert late(store := replica.stub()) == {"UNBOUND"}, "the database itself says so"
    if repair == "adopt":
        cluster.client(replica).run("data", "adopt", cluster.id)
    else:
        primary.sql(f"select leasehold.raise_floor({cluster.acquire('floor')})")
    assert late(store) == {"BELOW_FLOOR"}
    new = cluster.acquire("job")
    assert write_and_publish(cluster, store, "job", new, 1, ", new") > lost + SKIPPED_REVISIONS // 2
    write_and_publish(cluster, store, "job", new, 2, ", newer")
    assert log_of(store, "job") == "old, new, newer"


def test_a_running_store_forgets_its_confirmations_when_a_restore_loses_only_a_mark(primary, cluster):
    """`fence` does not advance the counter, so the store stays bound."""
    with replicas(cluster, primary.url("store"), settings=[UNREPLICATED]) as [replica]:
        store, old = replica.stub(), cluster.acquire("job")
        write_and_publish(cluster, store, "job", old, 1, "old")
        restore = snapshot(primary)
        assert [retried(lambda: log_of(store, "job", token)) for token in (old, int(old))] == ["old", "old"]
        new = cluster.acquire("job")
        primary.fence("job", new)
        late = lambda token: append(store, "job", token, 2, ", late")
        assert reason(lambda: late(old)) == "STALE_TOKEN"
        # Without its cluster, the store cannot begin a new run. So the transaction itself must notice the restore.
        with cluster.stopped():
            restore()
            retried(lambda: status(store))
            for token in old, int(old):
                request = store_pb.WriteRequest(**fenced("job", token))
                wait_for(lambda: reason(lambda: store.Write(request, timeout=TIMEOUT)) == "CLUSTER_UNAVAILABLE", "a question to the cluster")
        assert {final_reason(lambda: late(token)) for token in (old, int(old))} == {"STALE_TOKEN"}
        append(store, "job", new, 1, ", new")
        assert log_of(store, "job") == "old, new"


def test_holders_keep_writing_through_a_restart_a_crash_and_a_synchronous_failover(primary, standby, cluster):
    def restart(number):
        primary.process.stop(number)
        primary.start()

    def fail_over():
        primary.signal(signal.SIGKILL)
        standby.run("pg_ctl", "-D", standby.data, "-w", "promote")
        add_standby(standby, "successor")

    with replicas(cluster, *2 * [primary.url("store", standby)]) as both:
        tokens = {"with a proof": cluster.acquire("with a proof"), "without": int(cluster.acquire("without"))}
        for sequence, fault in enumerate([lambda: None, lambda: restart(signal.SIGINT), lambda: restart(signal.SIGQUIT), fail_over], 1):
            fault()
            for replica, (resource, token) in zip(both, tokens.items()):
                assert write_and_publish(cluster, replica.stub(), resource, token, sequence, "x") == sequence


def test_stores_that_share_a_database_never_unbind_each_other(primary, standby, cluster):
    """The counter that the slow store has read is often out of date when the cluster answers."""
    with slow_link(primary, connect=0, round_trip=0.1) as slow, replicas(cluster, *2 * [primary.url("store")], slow.url("store")) as all_three:
        counter_id = status(all_three[0].stub()).counter_id

        def keep_writing(replica):
            store, token, sequences = replica.stub(), cluster.acquire(replica.name), itertools.count(1)

            def write():
                sequence = next(sequences)
                assert retried(lambda: append(store, replica.name, token, sequence, "x")).revision == sequence
                return cluster.published_count(counter_id) >= 25

            wait_for(write, "many steps of the counter")

        with ThreadPoolExecutor() as threads:
            list(threads.map(keep_writing, all_three))
        for replica in all_three:
            assert status(replica.stub()).cluster_id == cluster.id and "went back" not in replica.output()


@pytest.mark.parametrize("is_used_at_once", [False, True])
def test_only_one_of_a_database_and_its_promoted_copy_stays_bound(primary, standby, cluster, is_used_at_once):
    with replicas(cluster, primary.url("store")) as [first]:
        original, old = first.stub(), cluster.acquire("job")
        write_and_publish(cluster, original, "job", old, 1, "old")
        # Here the copy looks like a synchronous standby that has taken over.
        copy = Server(primary.directory, "copy")
        primary.run("pg_basebackup", "-h", primary.directory, "-p", primary.port, "-U", "postgres", "-D", copy.data, "-R", "-c", "fast", "--no-sync")
        copy.start().run("pg_ctl", "-D", copy.data, "-w", "promote")
        copy.set_standby_names("")
        clone = Replica(cluster, copy.url("store"), UNREPLICATED).stub()
        assert log_of(clone, "job", old) == "old"
        new = cluster.acquire("job")
        if is_used_at_once:
            with cluster.stopped():
                append(clone, "job", old, 2, ", cloned")
                append(original, "job", new, 1, ", new")
            [loser] = wait_for(lambda: [store for store in (original, clone) if not status(store).cluster_id], "an unbound store")
        else:
            append(original, "job", new, 1, ", new")
            wait_until_unbound(loser := clone)
        assert {reason(lambda: append(loser, "job", token, 3, "x")) for token in (old, new)} == {"UNBOUND"}
        write_and_publish(cluster, original if loser is clone else clone, "job", new, 2, ", newer")


@pytest.mark.parametrize("command", ["adopt", "restore"])
def test_a_replaced_database_is_unbound_when_it_returns(directory, primary, cluster, command):
    if command == "restore":
        source = start_embedded(cluster)
        Client([], source.address).run("data", "backup", directory / "store.backup")
        source.stop()
    replace = ["data", command, directory / "store.backup" if command == "restore" else cluster.id]
    primary.sql("create database other")
    install(primary.url(database="other"))
    first, second = [Replica(cluster, primary.url(database=name), UNREPLICATED) for name in ("postgres", "other")]
    cluster.client(first).run(*replace)
    write_and_publish(cluster, first.stub(), "job", cluster.acquire("job"), 1, "old")
    assert "is in contact" in cluster.client(second).attempt(*replace).stderr
    assert not status(second.stub()).cluster_id and status(first.stub()).cluster_id
    first.stop()

    cluster.client(second).run(*replace)
    returned, new = Replica(cluster, primary.url(), UNREPLICATED).stub(), cluster.acquire("job")
    assert final_reason(lambda: append(returned, "job", new, 1, "x")) == "UNBOUND"
    primary.sql(f"select leasehold.raise_floor({new})")
    assert final_reason(lambda: append(returned, "job", new, 1, "x")) == "UNBOUND", "a floor does not make it the only database"
    write_and_publish(cluster, second.stub(), "job", new, 1, "new")


def test_the_store_prunes_past_a_long_lived_lease_and_old_tokens_stay_refused(primary, cluster):
    leader, old, data = map(cluster.acquire, ["order/leader", "order/0", "order/data"])
    cluster.release("order/0")
    # These marks are a few too few for a prune. The store creates the rest.
    primary.sql("begin", f"select leasehold.fence('order/' || n, {old}) from generate_series(0, 979) as n", "commit")
    # An earlier prune has left these floors around a lease that has ended since.
    primary.sql("insert into leasehold.prefix_floor values ('order/x1', 1), ('order/x3', 1)")
    with replicas(cluster, primary.url("store"), settings=[UNREPLICATED]) as [replica], primary.connect(autocommit=True) as app:
        store = replica.stub()
        append(store, "order/data", data, 1, "kept")
        cluster.release("order/data")
        assert fence(app, "order/leader", leader)
        for name in [f"order/{number}" for number in range(1_000, 1_020)]:
            log_of(store, name, cluster.acquire(name))
        wait_for(lambda: primary.sql(f"select count(*) from leasehold.mark where token = {old}") == [(0,)], "a prune")
        wait_for(lambda: primary.sql("select prefix from leasehold.prefix_floor where prefix like 'order/x%'") == [("order/x",)], "merged floors")
        refused("LH003", lambda: fence(app, "order/0", old))
        assert reason(lambda: append(store, "order/0", old, 1, "late")) == "BELOW_FLOOR"
        assert fence(app, "order/leader", leader) and append(store, "order/leader", leader, 1, "x")
        assert fence(app, "order/0", cluster.acquire("order/0")) and log_of(store, "order/data") == "kept"


def test_a_delayed_write_without_a_sequence_cannot_undo_a_later_one(primary, cluster):
    with replicas(cluster, *2 * [primary.url("store")], settings=[UNREPLICATED]) as both:
        stores, token = itertools.cycle([replica.stub() for replica in both]), cluster.acquire("job")
        put = lambda key, value=b"": store_pb.Mutation(put=store_pb.Put(key=key, value=value))
        delete = lambda key: store_pb.Mutation(delete=store_pb.Delete(key=key))

        def write(since, *mutations):
            request = store_pb.WriteRequest(**fenced("job", token), mutations=mutations, unchanged_since=since)
            return confirmed(lambda: next(stores).Write(request, timeout=TIMEOUT)).revision

        def conflict(since, *mutations):
            _, info = refusal(lambda: write(since, *mutations))
            assert info.reason == "CONCURRENT_WRITE", info
            return int(info.metadata["revision"])

        assert [write(0, put("other")), write(1, put("log", b"later"))] == [1, 2]
        assert conflict(1, put("other"), put("log", b"delayed")) == conflict(1, delete("log")) == 2
        assert log_of(next(stores), "job") == "later"
        assert write(1, put("other")) == 3, "this key has not changed"
        assert write(2, delete("log")) == 4
        assert conflict(3, put("log", b"delayed")) == 4, "a deleted key has no version"
        assert write(4, put("log", b"again")) == 5
