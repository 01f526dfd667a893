#!/usr/bin/env python3
"""What the fence costs a transaction that updates one row, beside the same transaction without it.

    benchmarks/postgresql/measure_fence.py

pgbench calls a server with fsync over loopback TCP. Each ratio is the median of --rounds rounds, each of which measures all variants.
"""

import argparse
import statistics
import sys

from testkit import ROOT, free_port, markdown_table, run, run_script, temporary_directory

sys.path.append(str(ROOT / "tests/system/postgresql"))
from servers import Server, bin_directory, install, token_in

TOKEN = token_in(hours=0)
RESOURCES = {"1,000 resources": "random(1, 1000)", "a new resource each time": f"random(1, {TOKEN})"}
LEASE = """'[{"resource": "account/' || :name || '", "token": """ + f"""{TOKEN}, "ttl_ms": 30000, "is_shared": false, "has_begun": true}}]'"""
# The table and the fence. The ratios are relative to the first variant.
VARIANTS = {
    "no fence": ("plain", ""),
    "`leasehold.fence`": ("fenced", f"select leasehold.fence('account/' || :name, {TOKEN});"),
    "`lease.fence`": ("fenced", f"select coalesce(leasehold.fence_leases({LEASE}), '[]');"),
}


def create_tables(server):
    install(server.url())
    table = "create table {0} (id int primary key, balance int) with (fillfactor = 50); insert into {0} select generate_series(1, 1000), 0;"
    script = table.format("plain") + table.format("fenced") + "select leasehold.protect('fenced')"
    run(bin_directory() / "psql", "--set=ON_ERROR_STOP=1", server.url(), input=script)


def seconds_per_transaction(server, variant, name, clients):
    (table, fence), script = VARIANTS[variant], server.directory / "transaction.sql"
    script.write_text(
        f"\\set name {name}\n\\set id random(1, 1000)\nbegin;\n{fence}\nupdate {table} set balance = balance + 1 where id = :id;\ncommit;\n"
    )
    load = ["-n", "-M", "prepared", "-f", script, "-c", clients, "-t", 1500 // clients, f"postgresql://postgres@127.0.0.1:{server.port}/postgres"]
    return 1 / float(run(bin_directory() / "pgbench", *load).split("tps = ")[1].split()[0])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    rounds, rows = parser.parse_args().rounds, []
    plain, *fences = VARIANTS
    with temporary_directory() as directory:
        server = Server(directory, "primary", fsync=True)
        server.port = free_port()
        create_tables(server.create().start("listen_addresses=127.0.0.1"))
        for resources, name in RESOURCES.items():
            for clients in 1, 8:
                times = [{it: seconds_per_transaction(server, it, name, clients) for it in VARIANTS} for _ in range(rounds)]
                ratios = [f"{statistics.median(of[it] / of[plain] for of in times):.2f}" for it in fences]
                rows.append([resources, str(clients), f"{1e6 * statistics.median(of[plain] for of in times):.0f} µs", *ratios])
    print(f"{markdown_table(['', 'clients', *VARIANTS], rows)}\n\nMedians of {rounds} rounds.")


if __name__ == "__main__":
    run_script(main)
