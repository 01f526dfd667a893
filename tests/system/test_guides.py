"""Runs the examples for HTTP/JSON, for plain gRPC and for shards, exactly as the documents have them.

Needs curl, jq, openssl and buf. The guides of the client libraries have their own tests.
"""

import os
import re
import signal
import tomllib

import pytest

from testkit import LEASEHOLD, ROOT, Cluster, Process, attempt, block, run, wait_for


@pytest.fixture(scope="module")
def cluster(module_directory):
    return Cluster(module_directory, with_store=True)


def is_free(cluster):
    return cluster.attempt("lock", "jobs/report", "--", "true").returncode == 0


def test_curl_takes_renews_and_releases_a_lease_and_writes(cluster):
    output = run("bash", "-eo", "pipefail", "-c", block("http.md", "$url/Acquire"), env=cluster.environment())
    assert '"validFor"' in output and '"wasLive":true' in output and is_free(cluster), output
    assert cluster.run("data", "get", "jobs/report", "status").strip() == "done", "nothing was written"


def test_curl_works_over_tls_with_each_http_version_and_plain_http_gets_a_hint():
    command = block("http.md", "--cacert").rstrip()
    variants = [f"{command} --http1.1 -w %{{http_version}}.", f"{command} -w %{{http_version}}.", command.replace("https:", "http:")]
    output = run(LEASEHOLD, "dev", "--tls", "--", "bash", "-ec", "\n".join(variants))
    assert re.search(r'"clusterId".*\n1\.1\..*"clusterId".*\n2\..*use https://', output), output


def test_buf_curl_watches_and_calls_with_reflection_or_with_the_proto_files(directory, cluster):
    watch = Process(directory, "buf", ["bash", "-c", "exec " + block("http.md", "buf curl")], env=cluster.environment())
    wait_for(lambda: "revision" in watch.output(), "the start of the watch", watch)
    url = f"http://{cluster.endpoints[0]}/leasehold.lease.v1.LeaseService/Acquire"
    request = '{"resource":"jobs/buf","requestId":"AAAAAAAAAAAAAAAAAAAAAQ==","ttl":"1s"}'
    assert '"token"' in run("buf", "curl", "--schema", ROOT / "proto", "--data", request, url), "no lease"
    wait_for(lambda: "jobs/buf" in watch.output(), "the event", watch)
    refused = attempt("buf", "curl", "--http2-prior-knowledge", "--data", "{}", url)
    assert refused.returncode and "invalid_argument" in refused.stderr, refused.stderr


def test_plain_grpc_works_with_only_the_documented_packages(directory, cluster):
    pins = tomllib.loads((ROOT / "tests" / "pyproject.toml").read_text())["project"]["dependencies"]
    (directory / "pins.txt").write_text("\n".join(pin for pin in pins if pin.startswith("grpcio")))
    (directory / "proto").symlink_to(ROOT / "proto")
    (directory / "example.py").write_text(block("http.md", "lease_pb2_grpc"))
    script = f"python3 -m venv venv; . venv/bin/activate\n{block('http.md', 'grpc_tools.protoc')}python example.py"
    variables = {"PIP_CONSTRAINT": str(directory / "pins.txt")}
    run("bash", "-ec", script, cwd=directory, env=cluster.environment() | variables)
    for options in [], ["--tls"]:
        run(LEASEHOLD, "dev", *options, "--", directory / "venv/bin/python", ROOT / "tests/conformance/smoke.py")


def test_the_curl_script_survives_a_paused_node_and_stops_after_a_loss_or_a_signal(directory, cluster):
    steps, gate = directory / "steps", directory / "gate"
    step = "printf $LEASEHOLD_TOKEN > token; echo $1 >> steps; until [ -e gate ]; do sleep 0.05; done"
    (directory / "step.sh").write_text(f"#!/bin/sh\n{step}\n")
    (directory / "step.sh").chmod(0o755)
    script = ["bash", "-c", block("http.md", "# with-curl.sh")]

    def in_first_step(name, fault):
        """Returns the exit status and the steps that have run."""
        steps.write_text("")
        gate.unlink(missing_ok=True)
        job = Process(directory, name, script, cwd=directory, env=cluster.environment())
        wait_for(steps.read_text, "the first step", job)
        assert attempt(*script, cwd=directory, env=cluster.environment()).returncode == 75, "a rival was not refused"
        fault(job)
        gate.touch()
        return job.wait(), steps.read_text().split()

    for command in ["force-release"], ["revoke", "--no-wait"]:

        def take_away(_):
            cluster.run(*command, "jobs/report", "--token", (directory / "token").read_text(), "--reason", "test")

        outcome = in_first_step(command[0], take_away)
        assert outcome == (76, ["1"]), f"after {command[0]}: {outcome}"
    for number in signal.SIGHUP, signal.SIGINT, signal.SIGTERM:

        def interrupt(job):
            os.killpg(job.pid, number)
            rival = cluster.attempt("lock", "jobs/report", "--wait", "1s", "--", "true")
            assert rival.returncode == 75, f"after {number.name}, the step runs without its lease"

        outcome = in_first_step(number.name, interrupt)
        assert outcome == (130, ["1"]) and is_free(cluster), f"after {number.name}: {outcome}"
    first = cluster.nodes[0].process
    outcome = in_first_step("silent", lambda _: first.send_signal(signal.SIGSTOP))
    first.send_signal(signal.SIGCONT)
    assert outcome == (0, ["1", "2", "3"]) and is_free(cluster), f"with a silent node: {outcome}"


def test_cargo_shards_prints_the_documented_output_without_rebuilding_libraries():
    run("cargo", "build", "--locked", "--workspace", "--example", "shards", cwd=ROOT)
    command, *shown = block("shards.md", "$ cargo shards").splitlines()
    done = attempt(*command.split()[1:], "--fast", cwd=ROOT)
    assert done.returncode == 0 and "Compiling ring" not in done.stderr, done.stdout + done.stderr

    def fixed(lines):
        """In the output, indented lines are the errors of the workers."""
        return [re.sub(r"http\S+|\d+ records", "", line) for line in lines if not line.startswith(" ")]

    assert fixed(done.stdout.splitlines()) == fixed(shown), done.stdout
