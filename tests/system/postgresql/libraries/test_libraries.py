"""`lease.fence(connection)` in each library, with each real database driver."""

import itertools
import signal
from contextlib import suppress

import pytest
from applications import VARIANTS, Application, DatabaseError, Lost, Relay

from servers import fence, start_application_database
from testkit import Cluster, wait_for

NUMBERS = itertools.count(1)


@pytest.fixture(scope="module")
def database(module_directory):
    return start_application_database(module_directory)


@pytest.fixture(scope="module")
def leases(module_directory):
    return Cluster(module_directory, size=1)


@pytest.fixture(scope="module")
def relay(database):
    return Relay(database)


@pytest.fixture(scope="module", params=[pytest.param(it, marks=pytest.mark.xdist_group(VARIANTS[it] + it[-1])) for it in VARIANTS])
def process(request, leases, relay):
    application = Application(leases, request.param, relay.port)
    yield application
    application.stop(signal.SIGKILL)


@pytest.fixture
def app(process):
    """The application, outside of a transaction."""
    yield process
    process.send_signal(signal.SIGCONT)
    process.roll_back()


class Order:
    """A row in a table without `protect`, and the name of its lease."""

    def __init__(self, database):
        self.database, self.id = database, next(NUMBERS)
        self.name, self.pay = f"test-{self.id}/order", f"update orders set paid = paid + 1 where id = {self.id}"
        database.sql(f"insert into orders (id) values ({self.id})")

    def paid(self):
        return self.database.sql(f"select paid from orders where id = {self.id}")[0][0]

    def marks(self):
        return dict(self.database.sql(f"select resource, token from leasehold.mark where starts_with(resource, 'test-{self.id}/')"))


@pytest.fixture
def order(database):
    return Order(database)


def test_a_fenced_transaction_commits_and_its_fence_is_one_round_trip(app, order, relay):
    token, trips = app.acquire(order.name), []
    # pg8000 needs three for every statement with a parameter.
    expected = 3 if app.name.endswith(("pg8000", "python-function")) else 1
    # Some drivers prepare a statement at its first use, and others at its fifth.
    for _ in range(8):
        app.run("begin", "select 1")
        before = relay.round_trips
        app.run("fence")
        trips.append(relay.round_trips - before)
        app.run(order.pay, "commit")
    assert (order.paid(), order.marks(), sorted(trips)[:6]) == (8, {order.name: token}, 6 * [expected]), trips
    app.run("release")


@pytest.mark.parametrize("refusal", ["old", "floor"])
def test_a_refused_token_loses_the_lease_and_nothing_commits(app, order, database, refusal):
    token = app.acquire(order.name)
    if refusal == "old":
        database.fence(order.name, token + 7)
    else:
        database.sql(f"insert into leasehold.prefix_floor values ('{order.name}', {token + 7})")
    app.run("begin", order.pay)
    with pytest.raises(Lost, match=str(token + 7)):
        app.run("fence")
    # An application that ignores the error.
    for command in order.pay, "commit":
        try:
            app.run(command)
        except DatabaseError:
            pass
    for command in "check", "release":
        with pytest.raises(Lost):
            app.run(command)
    assert order.paid() == 0
    wait_for(lambda: f"token {token}" in app.output() or f"token={token}" in app.output(), "the loss in the log")


def assert_nothing_commits(app, order):
    """The application ignores the error of its fence, and all later ones."""
    for command in order.pay, "commit":
        with suppress(DatabaseError):
            app.run(command)
    assert (order.paid(), order.marks()) == (0, {})


def test_a_released_lease_fences_nothing_and_aborts_the_transaction(app, order):
    app.acquire(order.name)
    app.run("release", "begin")
    with pytest.raises(Lost):
        app.run("fence")
    assert_nothing_commits(app, order)


def test_a_lease_that_is_lost_while_its_fence_waits_aborts_the_transaction(app, order, database, leases):
    """The database has no mark that could reject the token, as after a restore."""
    token = app.acquire(order.name, ttl_ms=5_000)
    with database.connect() as blocker:
        blocker.execute("lock table leasehold.mark")
        app.run("begin")
        app.send("fence")
        wait_for(lambda: database.sql("select 1 from pg_locks where not granted"), "the fence to wait")
        leases.run("force-release", order.name, "--token", token, "--reason", "test")
        wait_for(lambda: f"token {token}" in app.output() or f"token={token}" in app.output(), "the loss in the log")
    with pytest.raises(Lost):
        app.receive()
    assert_nothing_commits(app, order)


def test_autocommit_is_refused_and_the_lease_stays(app, order):
    app.acquire(order.name)
    app.run("begin", "commit")
    with pytest.raises(DatabaseError, match="(?i)autocommit|transaction"):
        app.run("fence")
    assert order.marks() == {}
    app.run("begin", "fence", "commit", "release")


def test_a_slot_is_fenced_under_its_own_name(app, order):
    token = app.acquire(order.name, kind="slot")
    app.run("begin", "fence", order.pay, "commit")
    assert order.marks() == {f"{order.name}#0": token}


def test_a_name_stays_text(app, order):
    name = order.name + r"""'); drop table orders; -- "\'\\ %s %(x)s :x ? $1 $$ {x} ü🔒"""
    token = app.acquire(name)
    app.run("begin", "fence", "commit")
    assert order.marks() == {name: token}


def test_a_set_is_fenced_as_a_whole(app, order, database):
    names = [f"{order.name}/{it}" for it in "abc"]
    app.acquire(*names)
    app.run("begin", "fence", order.pay, "commit")
    marks = order.marks()
    assert sorted(marks) == names and len(set(marks.values())) == 3
    database.fence(names[1], marks[names[1]] + 1000)
    with pytest.raises(Lost, match=str(marks[names[1]] + 1000)):
        app.run("begin", "fence")
    with pytest.raises(Lost):
        app.run("check")


def test_a_shared_lease_can_read_but_not_write(app, order):
    token = app.acquire(order.name, kind="shared")
    app.run("begin", "fence", "select paid from orders", "commit")
    app.run("begin", "fence", order.pay)
    with pytest.raises(DatabaseError, match="only shared leases"):
        app.run("commit")
    assert (order.marks(), order.paid()) == ({order.name: token}, 0)


def test_other_errors_stay_those_of_the_driver_and_the_lease_stays(app, order, database):
    token = app.acquire(order.name)
    app.run("begin", "set transaction isolation level repeatable read", "select 1")
    database.fence(order.name, token)
    with pytest.raises(DatabaseError) as raised:
        app.run("fence")
    assert raised.value.sqlstate == "40001"
    app.run("rollback", "begin", "fence", order.pay, "commit", "release")


def test_a_database_without_the_function_names_the_remedy(app, order, database):
    app.acquire(order.name)
    database.sql("alter function leasehold.fence_leases rename to hidden")
    try:
        with pytest.raises(DatabaseError, match="leasehold data install-sql"):
            app.run("begin", "fence")
    finally:
        database.sql("alter function leasehold.hidden rename to fence_leases")


def test_a_paused_holder_loses_its_transaction_after_the_ttl_and_the_process_goes_on(app, order, database):
    token = app.acquire(order.name, ttl_ms=2_000)
    assert app.run("begin", "fence", order.pay, "select current_setting('idle_in_transaction_session_timeout')") == "2s"
    app.send_signal(signal.SIGSTOP)
    with database.connect("app") as successor:
        fence(successor, order.name, token + 1)
        successor.execute(f"update orders set paid = paid + 10 where id = {order.id}")
    app.send_signal(signal.SIGCONT)
    with pytest.raises(DatabaseError):
        app.run("commit")
    app.acquire(f"{order.name}/next")
    app.run("begin", "fence", order.pay, "commit")
    assert order.paid() == 11


def test_the_marks_of_finished_leases_are_pruned_around_a_live_one(app, order, database, leases):
    leader = int(leases.run("acquire", f"{order.name}/1-leader", "--ttl", "5m"))
    tokens = []
    for number in range(1, 8):
        if number in (5, 7):
            database.sql("select setval('leasehold.new_marks', 1008)")
        tokens.append(app.acquire(f"{order.name}/{number}0"))
        app.run("begin", "fence", order.pay, "commit", "release")
    assert sorted(order.marks().values()) == tokens[4:]
    assert database.fence(f"{order.name}/1-leader", leader)
    with pytest.raises(Exception, match="below the floor"):
        database.fence(f"{order.name}/10", tokens[0])
