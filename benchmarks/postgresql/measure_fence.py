#!/usr/bin/env python3
"""What the fence costs a transaction that updates one row, beside the same transaction without it, and with the fence of 0.1.0.

    benchmarks/postgresql/measure_fence.py

pgbench calls a server with fsync over loopback TCP. Each ratio is the median of --rounds rounds, each of which measures all variants.
"""

import argparse
import gzip
import statistics
import sys

from testkit import ROOT, free_port, markdown_table, run, run_script, temporary_directory

sys.path.append(str(ROOT / "tests/system/postgresql"))
from servers import Server, bin_directory, install

TOKEN = 1 << 52
RESOURCES = {"1,000 resources": "random(1, 1000)", "a new resource each time": f"random(1, {TOKEN})"}
LEASE = """'[{"resource": "account/' || :name || '", "token": """ + f"""{TOKEN}, "ttl_ms": 30000, "is_shared": false, "has_begun": true}}]'"""
# The database, the table, and the fence.
VARIANTS = {
    "no fence": ("now", "plain", ""),
    "0.1.0": ("before", "fenced", f"select leasehold.fence('account/' || :name, {TOKEN});"),
    "leasehold.fence": ("now", "fenced", f"select leasehold.fence('account/' || :name, {TOKEN});"),
    "lease.fence": ("now", "fenced", f"select leasehold.fence_leases({LEASE});"),
}


def create_databases(server):
    server.sql("create database before", "create database now")
    psql = lambda database, script: run(bin_directory() / "psql", "--set=ON_ERROR_STOP=1", server.url(database=database), input=script)
    psql("before", gzip.decompress((ROOT / "tests/system/fixtures/0.1.0/postgresql.sql.gz").read_bytes()).decode())
    install(server.url(database="now"))
    table = "create table {0} (id int primary key, balance int) with (fillfactor = 50); insert into {0} select generate_series(1, 1000), 0;"
    for database in "before", "now":
        psql(database, table.format("plain") + table.format("fenced") + "select leasehold.protect('fenced')")


def seconds_per_transaction(server, variant, name, clients):
    (database, table, fence), script = VARIANTS[variant], server.directory / "transaction.sql"
    script.write_text(
        f"\\set name {name}\n\\set id random(1, 1000)\nbegin;\n{fence}\nupdate {table} set balance = balance + 1 where id = :id;\ncommit;\n"
    )
    load = ["-n", "-M", "prepared", "-f", script, "-c", clients, "-t", 1500 // clients, f"postgresql://postgres@127.0.0.1:{server.port}/{database}"]
    return 1 / float(run(bin_directory() / "pgbench", *load).split("tps = ")[1].split()[0])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    rounds, rows = parser.parse_args().rounds, []
    with temporary_directory() as directory:
        server = Server(directory, "primary", fsync=True)
        server.port = free_port()
        create_databases(server.create().start("listen_addresses=127.0.0.1"))
        for resources, name in RESOURCES.items():
            for clients in 1, 8:
                times = [{it: seconds_per_transaction(server, it, name, clients) for it in VARIANTS} for _ in range(rounds)]
                ratios = [f"{statistics.median(of[it] / of['0.1.0'] for of in times):.2f}" for it in VARIANTS if it != "0.1.0"]
                rows.append([resources, str(clients), f"{1e6 * statistics.median(of['0.1.0'] for of in times):.0f} µs", *ratios])
    print(markdown_table(["", "clients", "0.1.0", "no fence", "`leasehold.fence`", "`lease.fence`"], rows))


if __name__ == "__main__":
    run_script(main)
