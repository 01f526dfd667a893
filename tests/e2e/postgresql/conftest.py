#!/usr/bin/env python3
"""Tests the fence and the store in PostgreSQL, against real servers.

    cargo build --release --features postgres
    target/python/bin/python tests/e2e/postgresql              # all groups
    target/python/bin/python tests/e2e/postgresql failover     # one group

Needs PostgreSQL 15 or later, PgBouncer, and the packages of tests/conformance/requirements.txt. Each group has its own process and
servers, and all groups run at the same time, because many tests wait for a time limit of the store.
"""

import argparse
import os
import pathlib
import signal
import sys
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "testkit" / "python"))

import fence
import protocols
import replicas
from servers import Server, add_standby, start_pair, start_primary
from stubs import channel, store_rpc
from testkit import Cluster, Failure, Process, run_script, temporary_folder

# A group yields its tests with their arguments. A test may depend on the earlier ones of its group.


def applications(folder):
    primary, cluster = Server(folder, "primary").create().start(), Cluster(folder)
    standby = add_standby(primary, "standby")
    yield fence.the_file_can_be_installed_again_and_gives_an_application_nothing_but_the_fence, primary
    yield fence.bad_arguments_are_refused_with_what_is_allowed, primary
    yield fence.random_writes_get_the_answers_of_the_store, primary, replicas.embedded(folder)
    yield fence.writers_that_sleep_between_all_steps_never_overwrite_a_later_holder, primary
    yield fence.a_protected_table_changes_only_after_a_fence_that_succeeded, primary
    yield fence.a_repeated_write_changes_nothing_in_any_order_of_fences_and_changes, primary
    yield fence.a_protected_table_does_not_change_through_its_parent_or_its_children, primary
    yield fence.the_file_is_installed_again_beside_an_open_transaction, primary
    yield fence.the_recipe_in_python_works, primary, cluster
    yield fence.a_floor_is_seen_by_transactions_that_began_before_it, primary
    yield fence.a_floor_and_a_repeated_write_wait_for_the_standby, primary, standby


def attacks(folder):
    primary = start_primary(folder)
    yield fence.the_owner_of_the_database_cannot_make_the_installer_run_its_code, primary
    yield fence.an_installation_that_cannot_connect_does_not_show_the_password,
    yield protocols.the_fence_withstands_what_breaks_wrong_protocols, primary


def rust(folder):
    programs, primary = fence.build_rust_programs(), start_primary(folder)
    yield fence.the_recipe_in_rust_works, primary, Cluster(folder), programs["pay"]
    yield fence.the_engine_answers_as_the_model_does, primary, programs["leasehold_store"]


def connections(folder):
    primary, standby = start_pair(folder)
    yield replicas.a_store_says_why_it_cannot_use_a_database, folder, primary
    yield replicas.a_store_leaves_nothing_in_the_sessions_of_a_pooler_and_works_or_names_it, folder, primary
    yield replicas.a_store_does_not_depend_on_the_defaults_of_its_sessions, folder, primary, standby
    yield replicas.a_store_writes_nothing_to_a_frozen_database_and_goes_on_after_the_thaw, folder, primary
    yield replicas.a_store_accepts_the_certificates_that_psql_accepts, folder
    yield replicas.a_store_connects_with_the_urls_of_hosted_databases_or_names_the_option, folder


def distance(folder):
    yield replicas.a_store_serves_from_a_distant_primary_beside_a_near_standby_and_names_the_delay, folder, *start_pair(folder)


def shutdown(folder):
    yield replicas.a_daemon_gives_up_a_shutdown_that_hangs, folder


def stores(folder):
    (primary, standby), cluster, embedded = start_pair(folder), Cluster(folder), replicas.embedded(folder)
    os.environ.update(cluster.environment())
    cluster_id = cluster.rows("status")[-1]["cluster_id"]
    yield replicas.late_and_impatient_writers_leave_a_right_history, store_rpc.StoreServiceStub(channel(embedded))
    with replicas.replicas(folder, *2 * [primary.url("store", standby)], cluster_id=cluster_id) as (first, second):
        yield replicas.late_and_impatient_writers_leave_a_right_history, first.stub(), second.stub()
        yield replicas.two_stores_on_one_database_are_one_store, first, second
        yield replicas.the_command_uses_a_list_of_stores_and_refuses_two_databases, first, second, embedded
        yield replicas.two_databases_are_noticed_although_counting_the_rows_takes_long, primary, first, embedded
        yield replicas.an_operator_resets_a_mark_although_the_first_store_is_down, first
        yield replicas.a_copy_of_the_database_is_another_database, folder, primary, first
        yield replicas.a_client_in_another_language_notices_no_difference, first
        yield replicas.a_stream_of_appends_to_a_long_value_has_no_gap, first.stub()


def prunes(folder):
    (primary, _), cluster = start_pair(folder), Cluster(folder)
    cluster_id = cluster.rows("status")[-1]["cluster_id"]
    yield replicas.an_empty_database_serves_nothing_until_it_is_bound_and_its_marks_are_pruned, folder, primary, cluster, cluster_id
    yield replicas.no_loss_of_marks_lets_an_old_token_in, folder, primary, cluster, cluster_id
    yield replicas.a_store_whose_tables_are_replaced_serves_nothing_and_names_the_remedy, folder, primary, cluster


def locks(folder):
    primary, standby = start_pair(folder)
    with replicas.replicas(folder, *2 * [primary.url("store", standby)]) as (first, second):
        yield replicas.a_frozen_store_does_not_keep_its_locks, primary, first, second.stub()
        yield replicas.a_write_without_a_sequence_waits_for_a_locked_resource, primary, first
        yield replicas.a_transaction_of_an_application_holds_up_only_its_own_resource, primary, first.stub()
        yield replicas.a_busy_old_holder_does_not_starve_its_successor, primary, first.stub()
        yield replicas.reads_and_writes_of_a_busy_resource_share_commits_and_see_all_earlier_writes, primary, first.stub(), second.stub()
        yield replicas.adopting_a_cluster_waits_for_older_transactions_and_holds_up_nobody, primary, (first, second)


def failover(folder):
    primary, standby = start_pair(folder)
    with replicas.replicas(folder, *2 * [primary.url("store", standby)]) as (first, second):
        yield replicas.nothing_is_acknowledged_that_no_standby_has, primary, standby, {"repeated": first.stub(), "read": second.stub()}
        yield replicas.a_repeated_adoption_waits_for_the_standby, primary, standby, first
        yield replicas.a_write_is_not_acknowledged_when_an_operator_turns_the_standby_off, primary, standby, first.stub()
        yield replicas.nothing_acknowledged_is_lost_when_the_primary_dies, primary.url("postgres", standby), primary, standby, (first, second)


GROUPS = {group.__name__: group for group in (applications, attacks, rust, connections, distance, shutdown, stores, prunes, locks, failover)}


def run_here(group, folder):
    for test, *arguments in group(folder):
        began = time.monotonic()
        test(*arguments)
        print(f"ok {time.monotonic() - began:5.1f} s  {test.__name__}", flush=True)


def run_side_by_side(names, folder):
    groups = [Process(folder, name, [sys.executable, __file__, name], ending=signal.SIGTERM) for name in names]
    for group in groups:
        group.wait()
        print(f"{group.name}:\n{group.output()}", end="", flush=True)
    if failed := [group.name for group in groups if group.returncode]:
        raise Failure(", ".join(failed))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("groups", nargs="*", default=list(GROUPS), help=f"some of {', '.join(GROUPS)} (default: all)")
    names = parser.parse_args().groups
    if not set(names) <= set(GROUPS):
        parser.error(f"no such group in {' '.join(names)}: there are {', '.join(GROUPS)}")
    with temporary_folder() as folder:
        run_here(GROUPS[names[0]], folder) if len(names) == 1 else run_side_by_side(names, folder)


run_script(main)
