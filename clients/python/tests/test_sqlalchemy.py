"""A session of SQLAlchemy neither writes what it has read before the fence, nor bypasses the fenced connection."""

import threading
from contextlib import nullcontext

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from leasehold_client import AsyncClient
from sqlalchemy import ForeignKey, Select, Update, create_engine, select, text
from sqlalchemy.exc import InternalError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Mapped, Session, mapped_column, relationship, scoped_session
from test_postgresql import Account, Base, balance, wait_for_an_aborted_transaction, with_connections

STALE, SPLIT, UNFENCED = (
    "^connection: the session has .* a read without the fence",
    "^connection: .*different engines",
    "^connection: .*another connection",
)


class Visit(Base):
    __tablename__ = "visits"
    id: Mapped[int] = mapped_column(ForeignKey("accounts.id"), primary_key=True)
    account: Mapped[Account] = relationship(backref="visits")


def url(database):
    return "postgresql+psycopg://app@/postgres?host={host}&port={port}".format(**database.settings)


@pytest.fixture
def engines(database):
    engines = [create_engine(url(database)) for _ in range(2)]
    yield engines
    for engine in engines:
        engine.dispose()


@pytest.fixture
def engine(engines):
    return engines[0]


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        yield session


@pytest.fixture
def lease(client, resource):
    with client.acquire(resource) as lease:
        yield lease


@pytest.fixture
def other_lease(client, resource):
    with client.acquire(f"{resource}/other") as lease:
        yield lease


def pay_elsewhere(database):
    database.sql("set leasehold.maintenance = on", "update accounts set balance = balance + 10")


def visits(database):
    return database.sql("select count(*) from visits")[0][0]


each_argument = pytest.mark.parametrize(
    "argument", [lambda it: it, Session.connection, lambda it: scoped_session(lambda: it)], ids=["session", "connection", "scoped"]
)


@each_argument
def test_an_object_that_was_loaded_before_the_fence_is_loaded_again(database, session, lease, argument):
    account = session.get_one(Account, 7)
    pay_elsewhere(database)
    lease.fence(argument(session))
    account.balance += 1
    session.commit()
    assert balance(database) == 11


def test_an_idle_session_that_is_bound_to_the_fenced_connection_loads_again(database, engine, lease):
    with engine.connect() as connection, Session(connection, expire_on_commit=False) as session:
        account = session.get_one(Account, 7)
        session.commit()
        pay_elsewhere(database)
        lease.fence(connection)
        assert account.balance == 10


@pytest.mark.parametrize("passes_connection", [False, True])
def test_an_async_session_loads_again_and_is_rejected_with_changes(database, resource, passes_connection):
    async def work(connections):
        async with AsyncSession(connections._async_engine("asyncpg"), expire_on_commit=False) as session, AsyncClient().acquire(resource) as lease:
            account = await session.get_one(Account, 7)
            pay_elsewhere(database)
            await lease.fence(await session.connection() if passes_connection else session)
            (await session.get_one(Account, 7)).balance += 1
            await session.commit()
            account.balance += 1
            with pytest.raises(ValueError, match=STALE):
                await lease.fence(await session.connection() if passes_connection else session)
            wait_for_an_aborted_transaction(database)

    with_connections(database, work)
    assert balance(database) == 11


def test_other_sessions_keep_their_objects_while_threads_open_more(engine, session, lease):
    def open_sessions():
        while not stop.is_set():
            for opened in [Session(engine) for _ in range(200)]:
                opened.begin()

    account, stop = session.get_one(Account, 7), threading.Event()
    account.balance = 5
    thread = threading.Thread(target=open_sessions)
    thread.start()
    try:
        for _ in range(50):
            with engine.begin() as connection:
                lease.fence(connection)
    finally:
        stop.set()
        thread.join()
    assert account.balance == 5


@each_argument
@pytest.mark.parametrize(
    "change",
    [
        lambda _, account: setattr(account, "balance", 1),
        lambda _, account: setattr(account, "balance", 0),
        Session.delete,
    ],
    ids=["modified", "assigned its cached value", "deleted"],
)
def test_a_session_with_changes_is_rejected_and_its_transaction_aborted(database, session, lease, argument, change):
    change(session, session.get_one(Account, 7))
    with pytest.raises(ValueError, match=STALE):
        lease.fence(argument(session))
    wait_for_an_aborted_transaction(database)
    session.rollback()
    lease.fence(argument(session))


@pytest.mark.parametrize("flush", [lambda it: it.scalars(select(Account)), Session.begin_nested], ids=["query", "savepoint"])
def test_a_change_that_was_flushed_automatically_is_rejected_too(database, session, lease, flush):
    database.sql("insert into visits values (7)")
    visit = session.get_one(Visit, 7)
    visit.id = 8
    flush(session)
    with pytest.raises(ValueError, match=STALE):
        lease.fence(session)


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize(
    "add",
    [
        lambda session, _: session.add(Visit(id=7)),
        lambda session, account: session.add(Visit(account=account)),
        lambda _, account: account.visits.append(Visit()),
    ],
    ids=["by key", "by reference", "by collection"],
)
def test_an_added_object_is_allowed_and_its_parent_is_loaded_again(database, session, lease, add, is_flushed):
    account = session.get_one(Account, 7)
    add(session, account)
    if is_flushed:
        session.flush()
    pay_elsewhere(database)
    lease.fence(session)
    account.balance += 1
    session.commit()
    assert (visits(database), balance(database)) == (1, 11)


def detached_account(engine):
    """As the current user of a request, or an entry of a cache."""
    with Session(engine) as other:
        return other.get_one(Account, 7)


each_arrival = pytest.mark.parametrize(
    "attach",
    [
        Session.add,
        lambda session, account: session.add(Visit(account=account)),
        Session.merge,
        lambda session, account: session.merge(account, load=False),
    ],
    ids=["add", "cascade", "merge", "merge without a load"],
)


@each_arrival
def test_an_object_of_another_session_that_arrives_after_the_fence_is_loaded_again(database, engine, session, lease, attach):
    account = detached_account(engine)
    pay_elsewhere(database)
    lease.fence(session)
    attached = attach(session, account)
    session.get_one(Account, 7).balance += 1
    session.commit()
    assert balance(database) == 11, attached


@each_arrival
def test_a_changed_object_of_another_session_is_rejected_and_never_written(database, engine, session, lease, attach):
    account = detached_account(engine)
    account.balance += 1
    pay_elsewhere(database)
    lease.fence(session)
    with pytest.raises(ValueError, match=STALE):
        attach(session, account)
    session.commit()
    assert balance(database) == 10


def test_outside_of_a_fenced_transaction_a_session_merges_as_usual(database, engine, session, lease):
    lease.fence(session)
    session.commit()
    account = detached_account(engine)
    account.balance = 5
    assert session.merge(account).balance == 5


def test_the_same_lease_can_be_fenced_again_in_its_transaction(database, session, lease):
    lease.fence(session)
    account = session.get_one(Account, 7)
    account.balance += 1
    lease.fence(session)
    with session.begin_nested():
        account.balance += 1
        lease.fence(session.connection())
    session.commit()
    assert balance(database) == 2


def test_a_further_lease_expires_the_objects_and_allows_only_flushed_changes(session, lease, other_lease):
    lease.fence(session)
    account = session.get_one(Account, 7)
    account.balance = 1
    with pytest.raises(ValueError, match=STALE):
        other_lease.fence(session)
    session.rollback()
    lease.fence(session)
    account.balance = 1
    session.flush()
    session.execute(text("update accounts set balance = 2"))
    other_lease.fence(session)
    assert account.balance == 2


@pytest.mark.parametrize("end", ["commit", "rollback to the savepoint"])
def test_a_fence_that_has_ended_does_not_count(database, engine, lease, end):
    with engine.connect() as connection, Session(connection, expire_on_commit=False) as session:
        transaction = session.begin() if end == "commit" else session.begin_nested()
        lease.fence(session)
        account = session.get_one(Account, 7)
        transaction.commit() if end == "commit" else transaction.rollback()
        pay_elsewhere(database)
        lease.fence(session)
        assert account.balance == 10


@pytest.mark.parametrize(
    "is_write",
    [lambda it, _: it._flushing, lambda _, clause: isinstance(clause, Update), lambda _, clause: not isinstance(clause, Select)],
    ids=["flushing", "update", "select"],
)
def test_a_session_that_reads_and_writes_on_different_engines_is_rejected(database, engines, lease, is_write):
    class Routing(Session):
        def get_bind(self, mapper=None, clause=None):
            return engines[is_write(self, clause)]

    with Routing() as session:
        with pytest.raises(ValueError, match=SPLIT):
            lease.fence(session)
        session.add(Visit(id=7))
        with pytest.raises((ValueError, InternalError)):
            session.commit()
    assert visits(database) == 0


def test_a_session_that_keeps_to_the_writer_after_a_write_is_fenced_there(database, engines, lease):
    class Sticky(Session):
        has_written = False

        def get_bind(self, mapper=None, clause=None):
            self.has_written |= self._flushing
            return engines[self.has_written]

    with Sticky() as session, session.begin():
        lease.fence(session)
        session.get_one(Account, 7).balance += 1
    assert balance(database) == 1


@pytest.mark.parametrize("was_open", [False, True])
def test_a_statement_on_a_second_connection_fails_and_nothing_commits(database, engines, lease, was_open):
    with Session(engines[0], binds={Visit: engines[1]}) as session:
        if was_open:
            session.get(Visit, 7)
        lease.fence(session)
        session.get_one(Account, 7).balance += 1
        with pytest.raises(ValueError, match=UNFENCED):
            session.get(Visit, 7)
        session.commit()
        assert balance(database) == 0
        # The next transaction has no fence, and may use any connection.
        session.add(Visit(id=7))
        session.commit()
    assert visits(database) == 1


def test_an_async_session_cannot_write_on_a_second_connection(database, resource):
    async def work(connections):
        session = AsyncSession(connections._async_engine("asyncpg"), binds={Visit: connections._async_engine("asyncpg")})
        async with session, AsyncClient().acquire(resource) as lease:
            await lease.fence(session)
            session.add(Visit(id=7))
            with pytest.raises(ValueError, match=UNFENCED):
                await session.commit()

    with_connections(database, work)
    assert visits(database) == 0


@pytest.mark.parametrize("block", [nullcontext, Session.begin_nested], ids=["transaction", "savepoint"])
def test_a_second_connection_works_once_it_is_fenced(database, engines, lease, other_lease, block):
    with Session(binds={Account: engines[0], Visit: engines[1]}) as session, session.begin():
        with pytest.raises(ValueError, match="^connection: .*without a default engine.*bind_arguments"):
            lease.fence(session)
        with block(session):
            lease.fence(session.connection(bind_arguments={"mapper": Account}))
            # Both engines lead to one database, where one lease cannot fence two transactions at once.
            other_lease.fence(session.connection(bind_arguments={"mapper": Visit}))
            session.get_one(Account, 7).balance += 1
            session.add(Visit(id=7))
    assert (balance(database), visits(database)) == (1, 1)


def test_a_connection_to_another_kind_of_database_stays_allowed(engine, lease):
    sqlite = create_engine("sqlite://")
    Visit.__table__.create(sqlite)
    with Session(engine, binds={Visit: sqlite}) as session:
        lease.fence(session)
        session.add(Visit(id=7))
        session.commit()
        assert session.scalars(select(Visit.id)).all() == [7]


def test_a_sharded_session_keeps_to_the_fenced_shard(database, engines, lease):
    choosers = {"shard_chooser": lambda *_, **__: 1, "identity_chooser": lambda *_, **__: [0], "execute_chooser": lambda _: [0]}
    with ShardedSession(shards=dict(enumerate(engines)), **choosers) as session:
        with pytest.raises(ValueError, match="without a default engine"):
            lease.fence(session)
        lease.fence(session.connection(bind_arguments={"shard_id": 0}))
        session.get_one(Account, 7).balance += 1
        session.add(Visit(id=7))
        with pytest.raises(ValueError, match=UNFENCED):
            session.commit()
    assert (balance(database), visits(database)) == (0, 0)


def test_flask_sqlalchemy_is_fenced_on_its_default_engine_and_not_on_a_bind_key(database, lease):
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=url(database), SQLALCHEMY_BINDS={"log": url(database)})
    db = SQLAlchemy(app)

    class Accounts(db.Model):
        id = db.Column(db.Integer, primary_key=True)
        balance = db.Column(db.Integer)

    class Visits(db.Model):
        __bind_key__ = "log"
        id = db.Column(db.Integer, primary_key=True)

    with app.app_context():
        account = db.session.get(Accounts, 7)
        pay_elsewhere(database)
        lease.fence(db.session)
        account.balance += 1
        db.session.commit()
        lease.fence(db.session)
        db.session.add(Visits(id=7))
        with pytest.raises(ValueError, match=UNFENCED):
            db.session.commit()
        for engine in db.engines.values():
            engine.dispose()
    assert (balance(database), visits(database)) == (11, 0)
