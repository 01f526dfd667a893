#!/usr/bin/env python3
"""Runs the examples for HTTP/JSON, for plain gRPC and for shards, exactly as the documents have them.

Needs curl, jq, openssl, Node and buf. The libraries for Go and Python run their own examples.
"""

import os
import re
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "testkit" / "python"))

from testkit import LEASEHOLD, ROOT, Cluster, Process, attempt, block, expect, run, run_script, temporary_folder, wait_for

os.environ["PATH"] += f":{ROOT / 'target' / 'python' / 'bin'}"


def is_free(cluster):
    return cluster.attempt("lock", "jobs/report", "--", "true").returncode == 0


def curl_takes_renews_and_releases_a_lease_and_writes(_, cluster):
    output = run("bash", "-eo", "pipefail", "-c", block("clients.md", "$url/Acquire"), env=cluster.environment())
    expect('"validFor"' in output and '"wasLive":true' in output and is_free(cluster), output)
    expect(cluster.run("data", "get", "jobs/report", "status").strip() == "done", "nothing was written")


def curl_works_over_tls_with_each_version_of_http_and_is_told_to_use_tls(*_):
    command = block("clients.md", "--cacert").rstrip()
    variants = [f"{command} --http1.1 -w %{{http_version}}.", f"{command} -w %{{http_version}}.",
                command.replace("https:", "http:")]
    output = run(LEASEHOLD, "dev", "--tls", "--", "bash", "-ec", "\n".join(variants))
    expect(re.search(r'"clusterId".*\n1\.1\..*"clusterId".*\n2\..*use https://', output), output)


def buf_curl_watches_and_calls_with_reflection_or_with_the_proto_files(folder, cluster):
    watch = Process(folder, "buf", ["bash", "-c", "exec " + block("clients.md", "buf curl")], env=cluster.environment())
    wait_for(lambda: "revision" in watch.output(), "the start of the watch", watch)
    url = f"http://{cluster.endpoints[0]}/leasehold.lease.v1.LeaseService/Acquire"
    request = '{"resource":"jobs/buf","requestId":"AAAAAAAAAAAAAAAAAAAAAQ==","ttl":"1s"}'
    expect('"token"' in run("buf", "curl", "--schema", ROOT / "proto", "--data", request, url), "no lease")
    wait_for(lambda: "jobs/buf" in watch.output(), "the event", watch)
    refused = attempt("buf", "curl", "--http2-prior-knowledge", "--data", "{}", url)
    expect(refused.returncode and "invalid_argument" in refused.stderr, refused.stderr)


def the_script_with_curl_survives_its_node_and_stops_after_a_loss_or_a_signal(folder, cluster):
    steps, gate = folder / "steps", folder / "gate"
    step = "printf $LEASEHOLD_TOKEN > token; echo $1 >> steps; until [ -e gate ]; do sleep 0.05; done"
    (folder / "step.sh").write_text(f"#!/bin/sh\n{step}\n")
    (folder / "step.sh").chmod(0o755)
    script = ["bash", "-c", block("recipes.md", "# with-curl.sh")]

    def in_first_step(name, fault):
        """Returns the exit status and the steps that have run."""
        steps.write_text("")
        gate.unlink(missing_ok=True)
        job = Process(folder, name, script, cwd=folder, env=cluster.environment())
        wait_for(steps.read_text, "the first step", job)
        expect(attempt(*script, cwd=folder, env=cluster.environment()).returncode == 75, "a rival was not refused")
        fault(job)
        gate.touch()
        return job.wait(), steps.read_text().split()

    def force_release(_):
        cluster.run("force-release", "jobs/report", "--token", (folder / "token").read_text(), "--reason", "test")

    outcome = in_first_step("lost", force_release)
    expect(outcome == (76, ["1"]), f"after a loss: {outcome}")
    for number in signal.SIGHUP, signal.SIGINT, signal.SIGTERM:
        def interrupt(job):
            os.killpg(job.pid, number)
            rival = cluster.attempt("lock", "jobs/report", "--wait", "1s", "--", "true")
            expect(rival.returncode == 75, f"after {number.name}, the step runs without its lease")

        outcome = in_first_step(number.name, interrupt)
        expect(outcome == (130, ["1"]) and is_free(cluster), f"after {number.name}: {outcome}")
    first = cluster.nodes[0].process
    outcome = in_first_step("silent", lambda _: first.send_signal(signal.SIGSTOP))
    first.send_signal(signal.SIGCONT)
    expect(outcome == (0, ["1", "2", "3"]) and is_free(cluster), f"with a silent node: {outcome}")


def the_program_for_node_skips_a_dead_node_and_is_refused_as_a_rival_and_as_a_late_writer(folder, cluster):
    (folder / "report.mjs").write_text(block("recipes.md", "// report.mjs"))
    environment = cluster.environment() | {"LEASEHOLD_ENDPOINTS": ",".join(["127.0.0.1:2", *cluster.endpoints])}
    program = ["node", folder / "report.mjs"]
    run(*program, env=environment)
    expect(cluster.run("data", "get", "jobs/report", "progress").strip() == "step 3" and is_free(cluster), "not done")
    rival = attempt(LEASEHOLD, "lock", "jobs/report", "--", *program, env=environment)
    expect(rival.returncode == 1 and "is held by" in rival.stderr, rival.stderr)
    cluster.run("data", "put", "jobs/report", "progress", "later", "--token", 1 << 62)
    late = attempt(*program, env=environment)
    expect(late.returncode == 1 and str(1 << 62) in late.stderr and is_free(cluster), late.stderr)


def plain_grpc_works_with_only_the_packages_that_the_document_names(folder, cluster):
    pins = (ROOT / "tests" / "conformance" / "requirements.txt").read_text().splitlines()
    (folder / "pins.txt").write_text("\n".join(pin for pin in pins if pin.startswith("grpcio")))
    (folder / "proto").symlink_to(ROOT / "proto")
    (folder / "example.py").write_text(block("clients.md", "lease_pb2_grpc"))
    script = f"python3 -m venv venv; . venv/bin/activate\n{block('clients.md', 'grpc_tools.protoc')}python example.py"
    variables = {"PIP_CONSTRAINT": str(folder / "pins.txt")}
    run("bash", "-ec", script, cwd=folder, env=cluster.environment() | variables)
    for options in [], ["--tls"]:
        run(LEASEHOLD, "dev", *options, "--", folder / "venv/bin/python", ROOT / "tests/conformance/smoke.py")


def cargo_shards_prints_what_the_document_shows_and_compiles_no_library_again(*_):
    run("cargo", "build", "--locked", "--workspace", "--example", "shards", cwd=ROOT)
    command, *shown = block("shards.md", "$ cargo shards").splitlines()
    done = attempt(*command.split()[1:], "--fast", cwd=ROOT)
    expect(done.returncode == 0 and "Compiling ring" not in done.stderr, done.stdout + done.stderr)

    def fixed(lines):
        """Indented lines are the errors of the workers."""
        return [re.sub(r"http\S+|\d+ records", "", line) for line in lines if not line.startswith(" ")]

    expect(fixed(done.stdout.splitlines()) == fixed(shown), done.stdout)


def main():
    with temporary_folder() as folder:
        cluster = Cluster(folder, with_store=True)
        for test in [
            curl_takes_renews_and_releases_a_lease_and_writes,
            curl_works_over_tls_with_each_version_of_http_and_is_told_to_use_tls,
            buf_curl_watches_and_calls_with_reflection_or_with_the_proto_files,
            plain_grpc_works_with_only_the_packages_that_the_document_names,
            the_script_with_curl_survives_its_node_and_stops_after_a_loss_or_a_signal,
            the_program_for_node_skips_a_dead_node_and_is_refused_as_a_rival_and_as_a_late_writer,
            cargo_shards_prints_what_the_document_shows_and_compiles_no_library_again,
        ]:
            test(folder, cluster)
            print("ok:", test.__name__.replace("_", " "), flush=True)


run_script(main)
