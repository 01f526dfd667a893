"""`leasehold.protect` and `leasehold.unprotect`."""

import itertools

import psycopg
import pytest

from servers import fence, refused

ORDERS = {
    "plain": ["create table orders (id serial primary key, customer int references customers on delete set null, paid int default 0)"],
    "partitioned": [
        "create table orders (id serial primary key, customer int references customers on delete set null, paid int default 0) partition by hash (id)",
        "create table all_orders partition of orders for values with (modulus 1, remainder 0)",
    ],
}
CHANGES = [
    "update orders set paid = 1",
    "delete from orders",
    "truncate orders",
    "delete from customers where id = 1",
    "insert into orders (id) values (1) on conflict (id) do update set paid = 1",
    "merge into orders using customers as c on orders.id = c.id when matched then delete",
]
NEW_ORDER = "insert into orders (customer) values (1)"


@pytest.fixture(params=ORDERS)
def orders(request, primary):
    """Customer 1 has an order, and customer 2 has none."""
    primary.sql("create table customers (id int primary key); insert into customers values (1), (2)", *ORDERS[request.param], NEW_ORDER)


@pytest.mark.parametrize("allow_inserts", [False, True])
def test_only_statements_that_change_rows_need_a_fence(primary, orders, allow_inserts):
    primary.sql(f"select leasehold.protect('orders', allow_inserts => {not allow_inserts})")
    primary.sql(f"select leasehold.protect('orders', allow_inserts => {allow_inserts})")
    # Django sends the update in place of a cascade.
    primary.sql("update orders set customer = null where customer = 2", "delete from customers where id = 2")
    for change in CHANGES:
        refused("LH004", lambda: primary.sql("begin", "update orders set paid = 1 where false", change))
        primary.sql("begin", "select leasehold.fence('order/1', 1)", change, "rollback")
    if allow_inserts:
        primary.sql(NEW_ORDER)
        refused("LH004", lambda: primary.sql("begin", NEW_ORDER, CHANGES[0]))
        primary.fence("order/1", 1, 1)
        refused("LH004", lambda: primary.sql("begin", "select leasehold.fence('order/1', 1, 1)", NEW_ORDER))
    else:
        assert "allow_inserts" in refused("LH004", lambda: primary.sql(NEW_ORDER))


def test_unprotect_removes_all_triggers_and_can_be_repeated(primary, orders):
    primary.sql("select leasehold.protect('orders')", *2 * ["select leasehold.unprotect('orders')"])
    assert primary.sql("select tgname from pg_trigger where tgname like 'leasehold%'") == []
    primary.sql(CHANGES[0])


def test_the_owner_of_a_table_can_protect_and_unprotect_it(primary, accounts):
    primary.sql("create table own as select 0 as n", "alter table own owner to app")
    with primary.connect("app", autocommit=True) as app:
        app.execute("select leasehold.protect('own')")
        refused("LH004", lambda: app.execute("update own set n = 1"))
        app.execute("select leasehold.unprotect('own'); update own set n = 1")


def test_a_partition_stays_protected_when_it_is_detached_or_attached(primary):
    primary.sql("create table customers (id int primary key)", *ORDERS["partitioned"], "insert into orders default values")
    primary.sql("select leasehold.protect('orders')")
    for step in "detach partition all_orders", "attach partition all_orders for values with (modulus 1, remainder 0)":
        primary.sql(f"alter table orders {step}")
        refused("LH004", lambda: primary.sql("update all_orders set paid = 1"))


def test_a_partition_cannot_allow_more_than_its_protected_parent(primary):
    primary.sql("create table customers (id int primary key)", *ORDERS["partitioned"], "select leasehold.protect('orders')")
    refused("22023", lambda: primary.sql("select leasehold.protect('all_orders', allow_inserts => true)"))
    refused("2BP01", lambda: primary.sql("select leasehold.unprotect('all_orders')"))


@pytest.mark.safety
def test_a_protected_table_can_be_modified_only_after_a_successful_fence_call(primary, accounts):
    primary.sql("begin", "select leasehold.fence('setup', 1)", "insert into accounts values ('8', 0)", "commit")
    with primary.connect("app", autocommit=True) as app:
        insert = lambda: app.execute("insert into accounts values ('7', 1) on conflict (id) do update set balance = accounts.balance + 1")
        for change in [insert, lambda: app.execute("truncate accounts"), lambda: app.execute("delete from accounts")]:
            refused("LH004", change)
        with app.transaction():
            assert fence(app, "protected/7", 5, 1)
            insert()
        assert fence(app, "protected/autocommit", 5)
        assert "autocommit" in refused("LH004", insert)
        # A driver that continues after the error, with a savepoint.
        with app.transaction():
            with app.transaction(force_rollback=True):
                refused("LH001", lambda: fence(app, "protected/7", 4))
            refused("LH004", insert)
            raise psycopg.Rollback()
        assert app.execute("select balance from accounts where id = '7'").fetchall() == [(1,)]


@pytest.mark.safety
def test_a_retried_write_has_no_effect_in_any_statement_order(primary, accounts):
    new, repeat = "select leasehold.fence('order/new', 10)", "select leasehold.fence('order/repeat', 7, 1)"
    change, undone = "update accounts set balance = balance", f"savepoint s; {new}; rollback to s"
    released = lambda step: f"savepoint s; {step}; release s"
    primary.sql("begin", new, "insert into accounts values ('7', 0)", "commit")
    primary.fence("order/repeat", 7, 1)
    with primary.connect("app") as app:
        for steps in itertools.product([new, repeat, change, undone, released(repeat), released(change)], repeat=4):
            changes = [at for at, step in enumerate(steps) if change in step]
            is_allowed = not changes or new in steps[: changes[0]] and not any(repeat in step for step in steps)
            execute = lambda: app.execute("; ".join(steps))
            execute() if is_allowed else refused("LH004", execute)
            app.rollback()


def test_table_inheritance_does_not_bypass_fencing(primary):
    primary.sql(
        "create table whole (id int) partition by list (id)",
        "create table one partition of whole for values in (1)",
        "create table base (id int)",
        "create table heir () inherits (base)",
        "select leasehold.protect('one')",
    )
    refused("LH004", lambda: primary.sql("insert into whole values (1)"))
    primary.sql(
        *[f"select leasehold.protect('{table}')" for table in ("whole", "one", "whole", "base")],
        "create table later partition of whole for values in (2)",
    )
    for table in ("later", "heir"):
        refused("LH004", lambda: primary.sql(f"insert into {table} values (2)"))
        primary.sql("begin", "select leasehold.fence('whole', 1)", f"insert into {table} values (2)", "commit")
        assert primary.sql(f"select id from {table}") == [(2,)]


def test_maintenance_mode_lifts_the_protection_only_for_its_own_transaction_or_session(primary, orders):
    primary.sql("select leasehold.protect('orders')")
    with primary.connect() as fixer:
        for change in *CHANGES, NEW_ORDER:
            fixer.execute("set local leasehold.maintenance = on")
            fixer.execute(change)
            fixer.rollback()
        fixer.execute(f"set local leasehold.maintenance = true; {CHANGES[0]}")
        # Meanwhile, others read and write as usual.
        primary.sql("set lock_timeout = '1ms'", "begin", "select leasehold.fence('order/2', 1)", "table orders", NEW_ORDER, "commit")
        refused("LH004", lambda: primary.sql(NEW_ORDER))
        fixer.commit()
        assert "leasehold.maintenance" in refused("LH004", lambda: fixer.execute(CHANGES[0]))
        fixer.rollback()
        fixer.execute(f"set local leasehold.maintenance = on; {CHANGES[0]}; set local leasehold.maintenance = off")
        refused("LH004", lambda: fixer.execute(CHANGES[0]))
        fixer.rollback()
    with primary.connect(autocommit=True, options="-c leasehold.maintenance=on") as session:
        [session.execute(change) for change in CHANGES]
