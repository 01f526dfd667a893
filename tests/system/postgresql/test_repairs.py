"""`leasehold data reset-mark` and `lower-floor` with `--database`."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from servers import fence, refused, token_in
from stores import UNREPLICATED, append, log_of, reason, replicas, status
from testkit import Client, free_port, json_rows, wait_for


def repair(cluster, server, *arguments):
    [result] = cluster.rows("data", *arguments, "--database", server.url())
    return result


def failure(cluster, url, *arguments):
    """The exit code, the reason and the message of a repair that must fail."""
    done = cluster.attempt("--output=json", "data", *arguments, "--database", url)
    assert done.returncode and not done.stdout, done
    [error] = json_rows(done.stderr)
    return done.returncode, error["reason"], error["error"]


def ended_lease(cluster, resource):
    token = cluster.acquire(resource)
    cluster.release(resource)
    return token


def sequence(server, name):
    return server.sql(f"select last_value from leasehold.{name}")[0][0]


def mark(server, resource):
    return server.sql(f"select token from leasehold.mark where resource = '{resource}'")[0][0]


def while_it_waits(cluster, resource, command, change):
    """Runs `change` after `command` has read the database, and before it gets the lease of `resource`."""
    cluster.acquire(resource)
    with ThreadPoolExecutor() as threads:
        result = threads.submit(command)
        wait_for(lambda: "/leasehold" in cluster.run("get", resource) or result.done(), "a command that waits for its lease")
        change()
        cluster.release(resource)
        return result.result()


@pytest.mark.safety
@pytest.mark.parametrize("resource, whole", [("o'\\q:a$$;%é", "o'\\q:a$$;%é"), ("pool#1", "pool")])
def test_reset_mark_admits_new_holders_and_no_old_one(primary, cluster, resource, whole):
    old, wrong = ended_lease(cluster, whole), token_in(20)
    primary.fence(resource, wrong, 7)
    primary.fence("other", wrong)
    refused("LH001", lambda: primary.fence(resource, ended_lease(cluster, whole)))
    newest = ended_lease(cluster, whole)
    result = repair(cluster, primary, "reset-mark", resource)
    assert result == {"resource": resource, "token": result["token"], "was_needed": True}
    for token in old, newest:
        refused("LH001", lambda: primary.fence(resource, token))
    assert primary.fence(resource, ended_lease(cluster, whole), 1)
    assert mark(primary, "other") == wrong
    again = cluster.run("data", "reset-mark", resource, "--database", primary.url())
    assert again == f"{resource}: the database accepts the newest token, so nothing was changed\n"


def test_reset_mark_leaves_a_resource_without_a_mark_alone(primary, cluster):
    assert not repair(cluster, primary, "reset-mark", "unknown")["was_needed"]
    assert primary.sql("select count(*) from leasehold.mark") == [(0,)]


def test_reset_mark_changes_nothing_while_the_resource_or_one_of_its_slots_is_held(primary, cluster, embedded):
    cluster.acquire("r")
    cluster.run("acquire", "pool", "--slots", 2, "--ttl", "5m")
    for resource, code in [("r", 75), ("pool#1", 1)]:
        primary.fence(resource, wrong := token_in(1))
        through_store = cluster.attempt("--output=json", "--store", embedded, "data", "reset-mark", resource, "--timeout=3s")
        assert through_store.returncode == code
        assert failure(cluster, primary.url(), "reset-mark", resource, "--timeout=3s")[:2] == (code, json.loads(through_store.stderr)["reason"])
        assert mark(primary, resource) == wrong


@pytest.mark.safety
@pytest.mark.parametrize(
    "change",
    [
        "update leasehold.mark set token = token + 1",
        "update leasehold.store set resets = resets + 1",
        "update leasehold.store set cluster_id = 'other-1'",
    ],
)
def test_reset_mark_fails_if_the_database_changes_while_it_acquires_the_lease(primary, cluster, change):
    primary.fence("r", wrong := token_in(1))
    reset = lambda: failure(cluster, primary.url(), "reset-mark", "r", "--timeout=1m")
    assert while_it_waits(cluster, "r", reset, lambda: primary.sql(change))[:2] == (1, "MARK_CHANGED")
    assert mark(primary, "r") >= wrong


def test_only_the_repair_that_needs_a_lock_waits_for_an_open_transaction(primary, cluster):
    primary.sql(f"insert into leasehold.prefix_floor values ('other/', {token_in(2)})")
    primary.fence("r", wrong := token_in(1))
    with primary.connect() as application:
        fence(application, "r", wrong)
        assert failure(cluster, primary.url(), "reset-mark", "r", "--timeout=3s")[:2] == (69, "DATABASE_UNAVAILABLE")
        assert repair(cluster, primary, "lower-floor", "--mistyped")["floor"] < wrong
    primary.sql(f"select leasehold.raise_floor({wrong})")
    with primary.connect() as prune:
        prune.execute("select from leasehold.store for update")
        assert failure(cluster, primary.url(), "lower-floor", "--mistyped", "--timeout=3s")[:2] == (69, "DATABASE_UNAVAILABLE")
    assert mark(primary, "r") == sequence(primary, "floor") == wrong


@pytest.mark.safety
def test_lower_floor_lowers_only_the_floors_above_the_cluster_and_admits_no_old_holder(primary, cluster):
    old, live = ended_lease(cluster, "a/1"), cluster.acquire("b/1")
    wrong = live * 10
    primary.sql(
        f"select leasehold.raise_floor({wrong})",
        f"insert into leasehold.prefix_floor values ('a/', {wrong + 1}), ('b/', {token_in(1)}), ('right/', {old})",
    )
    code, _, message = failure(cluster, primary.url(), "lower-floor")
    assert code == 2 and "pass --mistyped" in message and f"--above {wrong + 1}" in message
    assert sequence(primary, "floor") == wrong
    result = repair(cluster, primary, "lower-floor", "--mistyped")
    assert result == {"from": wrong + 1, "floor": result["floor"]}
    for resource in "a/1", "b/1", "c":
        refused("LH003", lambda: primary.fence(resource, live))
        assert primary.fence(resource, cluster.acquire(resource))
    assert primary.sql("select floor from leasehold.prefix_floor where prefix = 'right/'") == [(old,)]
    assert sequence(primary, "highest_prefix_floor") <= result["floor"]
    assert repair(cluster, primary, "lower-floor") == {"from": result["floor"], "floor": result["floor"]}


@pytest.mark.safety
@pytest.mark.parametrize("change", ["update leasehold.store set resets = resets + 1", "select leasehold.raise_floor({higher})"])
def test_lower_floor_takes_a_new_token_if_the_database_changes_while_it_acquires_one(primary, cluster, change):
    wrong, resource = token_in(1), "leasehold/lower-floor"
    primary.sql(f"select leasehold.raise_floor({wrong})")
    later = []

    def change_and_queue():
        """A second waiter gets its token after the command's first one, and before the command can ask again."""
        primary.sql(change.format(higher=wrong + 1))
        later.append(threads.submit(cluster.run, "lock", resource, "--wait=1m", "--", "printenv", "LEASEHOLD_TOKEN"))
        wait_for(lambda: cluster.run("get", resource).count("/leasehold") == 2, "a second waiter")

    with ThreadPoolExecutor() as threads:
        while_it_waits(cluster, resource, lambda: repair(cluster, primary, "lower-floor", "--mistyped", "--timeout=1m"), change_and_queue)
    assert int(later[0].result()) < sequence(primary, "floor") < wrong


@pytest.mark.parametrize("floor", ["select leasehold.raise_floor({})", "insert into leasehold.prefix_floor values ('a/', {})"])
def test_reset_mark_names_lower_floor_if_a_floor_is_in_the_way(primary, cluster, floor):
    primary.fence("a/1", wrong := token_in(1))
    primary.sql(floor.format(wrong))
    code, why, message = failure(cluster, primary.url(), "reset-mark", "a/1")
    assert (code, why) == (73, "BELOW_FLOOR") and "lower-floor --database" in message and mark(primary, "a/1") == wrong


@pytest.mark.parametrize("through_store", [False, True])
@pytest.mark.parametrize(
    "mistake, command",
    [
        ("insert into leasehold.mark values ('r', {0})", "reset-mark r"),
        ("select leasehold.raise_floor({0})", "lower-floor --mistyped"),
        ("insert into leasehold.prefix_floor values ('r', {0})", "lower-floor --mistyped"),
    ],
)
def test_after_a_repair_the_fence_rejects_the_mistyped_token_again(primary, cluster, mistake, command, through_store):
    wrong = token_in(0) * 10
    with replicas(cluster, *[primary.url("store")] * through_store, settings=[UNREPLICATED]) as stores:
        primary.sql(mistake.format(wrong), f"select setval('leasehold.prune_horizon', {wrong})")
        target = ["--store", stores[0].address()] if stores else ["--database", primary.url()]
        cluster.run("data", *command.split(), *target)
    assert primary.fence("r", token := cluster.acquire("r"))
    assert sequence(primary, "prune_horizon") <= token
    refused("LH008", lambda: primary.fence("r", wrong))


def test_a_floor_that_a_truncate_has_taken_from_a_prefix_can_be_lowered(primary, cluster):
    wrong = token_in(0) * 10
    primary.sql(f"insert into leasehold.prefix_floor values ('r', {wrong})", "truncate leasehold.prefix_floor")
    assert repair(cluster, primary, "lower-floor", "--mistyped")["from"] == wrong
    refused("LH008", lambda: primary.fence("r", wrong))


def test_a_running_store_follows_the_repairs_of_its_database(primary, cluster):
    with replicas(cluster, primary.url("store"), settings=[UNREPLICATED]) as [replica]:
        store, old, wrong = replica.stub(), cluster.acquire("r"), token_in(1)
        revision = append(store, "r", old, 5, "kept").revision
        cluster.release("r")
        primary.sql(f"update leasehold.mark set token = {wrong}", f"update leasehold.value set token = {wrong} where resource = 'r'")
        primary.sql(f"select leasehold.raise_floor({wrong})")
        wait_for(lambda: status(store).highest_token == wrong, "a store that reports the wrong mark")
        repair(cluster, primary, "lower-floor", "--mistyped")
        token = repair(cluster, primary, "reset-mark", "r")["token"]
        assert (status(store).highest_token, status(store).mark_resets) == (token, 2)
        assert primary.sql("select token from leasehold.value where resource = 'r'") == [(token,)]
        assert reason(lambda: append(store, "r", old, 6, ", late")) == "BELOW_FLOOR"
        assert append(store, "r", cluster.acquire("r"), 1, ", new").revision > revision
        assert log_of(store, "r") == "kept, new"


@pytest.mark.parametrize("command, function", [("reset-mark r", "reset_mark"), ("lower-floor --mistyped", "lower_floor")])
def test_a_repair_that_cannot_happen_says_why_and_changes_nothing(primary, cluster, command, function):
    primary.fence("r", wrong := token_in(1))
    primary.sql(f"insert into leasehold.prefix_floor values ('other/', {wrong})")
    attempt = lambda url: failure(cluster, url, *command.split())
    assert "install-sql" in attempt(primary.url(database="template1"))[2]
    assert 'log in as "postgres"' in attempt(primary.url("store"))[2]
    assert "nothing was changed" in attempt(primary.url(database="absent"))[2]
    primary.sql("update leasehold.store set cluster_id = 'other-1'")
    assert attempt(primary.url())[:2] == (1, "WRONG_CLUSTER")
    primary.sql("delete from leasehold.store")
    assert "install-sql" in attempt(primary.url())[2]
    primary.sql(f"drop function leasehold.{function}")
    assert f"leasehold.{function}" in attempt(primary.url())[2]
    assert mark(primary, "r") == sequence(primary, "highest_prefix_floor") == wrong


@pytest.mark.parametrize("command", ["reset-mark r", "lower-floor"])
def test_a_repair_without_a_store_names_the_option_for_a_database(cluster, command):
    for store, code in [(None, 2), (f"127.0.0.1:{free_port()}", 69)]:
        done = Client(cluster.endpoints, store).attempt("--timeout=1s", "--output=json", "data", *command.split())
        assert done.returncode == code and "--database URL" in json.loads(done.stderr)["error"], done


@pytest.mark.parametrize("hours, warns", [(23, False), (25, True)])
def test_raise_floor_accepts_a_token_from_the_future_but_names_the_repair(primary, hours, warns):
    token, warnings = token_in(hours), []
    with primary.connect() as admin:
        admin.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
        admin.execute("select leasehold.raise_floor(%s)", [token])
    assert ["lower-floor --database" in warning for warning in warnings] == [True] * warns
    assert primary.fence("r", token)
    refused("LH003", lambda: primary.fence("other", token - 1))
