"""`leasehold.prune`, and the prunes that the fence begins by itself."""

import json
import random

import psycopg
import pytest

from servers import fence, refused

DUE = "select setval('leasehold.new_marks', 1008)"


def prune(connection, prefix, floor, held):
    deleted, after = 0, ""
    while after is not None:
        step, after = connection.execute("select * from leasehold.prune(%s, %s, %s, %s)", (prefix, floor, json.dumps(held), after)).fetchone()
        deleted += step
    return deleted


def fence_lease(connection, resource, token):
    """What a library sends. Returns the prefixes if a prune is due."""
    lease = {"resource": resource, "token": token, "ttl_ms": 60_000, "is_shared": False}
    return json.loads(connection.execute("select leasehold.fence_leases(%s)", (json.dumps([lease]),)).fetchone()[0] or "null")


def add_marks(server, pattern, count):
    """Their tokens are 1 to `count`."""
    server.sql(f"insert into leasehold.mark (resource, token) select format('{pattern}', n), n from generate_series(1, {count}) as n")


def count(server, table):
    return server.sql(f"select count(*) from leasehold.{table}")[0][0]


@pytest.mark.safety
def test_random_prunes_refuse_no_live_lease_and_accept_no_old_token(primary, seed):
    choose, held, newest, deleted, refusals = random.Random(seed), {}, {}, 0, 0
    word = lambda longest: "".join(choose.choices("ab/ä#", [4, 4, 2, 1, 1], k=choose.randint(1, longest)))
    with primary.connect(autocommit=True) as admin:
        for token in range(2, 700):
            resource = word(4)
            name = choose.choice([resource, f"{resource}#{choose.randrange(2)}"])
            held[name] = (resource, token)
            if choose.random() < 0.7:
                assert fence(admin, name, token), seed
                newest[name] = token
            if len(held) > 8:
                del held[choose.choice(list(held))]
            if token % 10 == 0:
                prefix = word(2).replace("#", "")[: choose.randrange(3)]
                oldest = {resource: token for resource, token in sorted(held.values(), reverse=True) if resource.startswith(prefix)}
                deleted += prune(admin, prefix, token - choose.randrange(5), oldest)
                for name, (_, live) in held.items():
                    with admin.transaction(force_rollback=True):
                        assert fence(admin, name, live), seed
                for name in choose.sample(list(newest), min(len(newest), 10)):
                    with pytest.raises(psycopg.Error, match="stale fencing token|below the floor"):
                        fence(admin, name, newest[name] - 1)
                    refusals += 1
        prune(admin, "", 700, {})
    assert deleted > 200 and refusals > 500, (seed, deleted, refusals)
    assert (count(primary, "mark"), count(primary, "prefix_floor")) == (0, 1), seed


def test_a_backlog_is_pruned_in_steps_and_the_data_of_a_store_stays(primary):
    add_marks(primary, "order/%s", 12_000)
    primary.sql("insert into leasehold.value values ('order/7', 'key', 1, 7, '')", "update leasehold.mark set revision = 44 where token = 8")
    with primary.connect(autocommit=True) as admin:
        assert prune(admin, "order/", 11_991, {}) == 11_989
        refused("23001", lambda: admin.execute("delete from leasehold.mark"))
    assert primary.sql("select min(token), (select first_revision from leasehold.store) from leasehold.mark") == [(7, 44)]


def test_the_floors_around_ended_leases_do_not_accumulate(primary):
    with primary.connect(autocommit=True) as admin:
        for end in range(100_100, 103_000, 100):
            admin.execute(f"insert into leasehold.mark (resource, token) select 'order/' || n, n from generate_series({end - 100}, {end - 1}) as n")
            prune(admin, "order/", end, {f"order/{end - 45}": end - 45})
    assert count(primary, "mark") == 1 and count(primary, "prefix_floor") < 40


@pytest.mark.parametrize(
    "pattern, prefixes",
    [("shop/order/%s", ["shop/", "shop/order/"]), ("order-%s", [""]), ("a#b/%s", [""])],
)
@pytest.mark.parametrize("level", ["read committed", "serializable"])
def test_one_new_mark_in_1009_prunes_at_its_commit(primary, accounts, pattern, prefixes, level):
    add_marks(primary, pattern, 300)
    # An even round, because an odd one can add the prefix ''.
    primary.sql("select setval('leasehold.new_marks', 2016), setval('leasehold.prune_horizon', 201)")
    with primary.connect("app") as app, primary.connect("app") as other:
        assert [fence_lease(other, pattern % name, 1000) for name in (300, "new")] == [None, None]
        other.commit()
        for connection in app, other:
            connection.execute(f"set transaction isolation level {level}; select")
        assert fence_lease(app, pattern % 0, 1001) == prefixes
        app.execute("select leasehold.prune_at_commit(%s, '{}')", (prefixes[0],))
        other.execute("set local lock_timeout = '1s'")
        assert fence(other, pattern % 1, 1002), "a caller that pauses here holds no lock on other marks"
        app.commit()
    assert count(primary, "mark") == 302 - 199
    refused("LH003", lambda: primary.fence(pattern % 200, 199))


def test_marks_under_prefixes_that_are_never_used_again_are_pruned_too(primary, accounts):
    add_marks(primary, "import-%s/row", 5_001)
    with primary.connect("app") as app:
        found = []
        for round in 1, 2:
            primary.sql(f"select setval('leasehold.new_marks', {round * 1009 - 1})")
            found.append(fence_lease(app, f"next-{round}/row", 9_000))
    assert found == [["", "next-1/"], ["next-2/"]]


def test_a_prune_that_must_wait_is_put_off_and_the_transaction_commits(primary, accounts):
    add_marks(primary, "order/%s", 10)
    primary.sql(DUE, "select setval('leasehold.prune_horizon', 100)")
    with primary.connect() as pruner, primary.connect("app") as app:
        pruner.execute("select from leasehold.store for update")
        assert fence_lease(app, "order/0", 1000)
        app.execute("select leasehold.prune_at_commit('order/', '{}')")
        app.commit()
    assert count(primary, "mark") == 11 and "has put off a prune" in primary.process.output()


def test_the_libraries_leave_the_prunes_to_a_store_on_the_same_database(primary, accounts):
    primary.sql(DUE, "update leasehold.store set cluster_id = 'test-1'")
    with primary.connect("app") as app:
        assert fence_lease(app, "order/0", 1000) is None


@pytest.mark.safety
def test_a_snapshot_from_before_a_prune_accepts_no_old_token(primary, accounts):
    with primary.connect("app") as app, primary.connect(autocommit=True) as admin:
        app.execute("set transaction isolation level repeatable read; select")
        primary.fence("order/1", 11)
        assert prune(admin, "order/", 12, {}) == 1
        refused("40001", lambda: fence(app, "order/1", 10))
