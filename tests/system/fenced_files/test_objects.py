"""Runs the recipe for S3 objects from docs/files.md. Needs SeaweedFS in target/seaweedfs."""

import atexit
import concurrent.futures
import contextlib
import functools
import os
import sys
import threading
from pathlib import Path

import boto3
import pytest
from botocore.exceptions import BotoCoreError, ClientError

from checks import check_bug_is_detected, check_paused_holder, one_pause, run_all, save
from schedules import EARLY, NEXT, interleaved, overtaken, require, shuffled
from testkit import ROOT, Process, block, free_port, wait_for


@pytest.fixture(scope="module")
def s3(module_directory):
    """Starts SeaweedFS with one bucket, and configures boto3 through the environment."""
    directory, parts = module_directory, ["master", "volume", "filer", "s3"]
    ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ["", ".grpc"]}
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(
        AWS_ENDPOINT_URL=f"http://127.0.0.1:{ports['s3.port']}",
        AWS_ACCESS_KEY_ID="test",
        AWS_SECRET_ACCESS_KEY="test",
        AWS_DEFAULT_REGION="us-east-1",
        AWS_RETRY_MODE="standard",
        BUCKET="test",
        no_proxy="127.0.0.1",
    )
    server = Process(
        directory,
        "seaweedfs",
        [
            ROOT / "target/seaweedfs/bin/weed",
            "server",
            "-s3",
            "-ip=127.0.0.1",
            f"-dir={directory}",
            "-master.telemetry=false",
            "-s3.port.iceberg=0",
            "-volume.minFreeSpace=0",
            f"-filer.localSocket={directory}/filer",
            f"-s3.localSocket={directory}/s3",
            *(f"-{name}={port}" for name, port in ports.items()),
        ],
        cwd=directory,
        env=os.environ | {"WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"},
    )
    for part in parts:
        atexit.register(Path(f"/tmp/seaweedfs-{part}-grpc-{ports[part + '.port.grpc']}.sock").unlink, missing_ok=True)
    s3 = boto3.client("s3")

    def serves():
        with contextlib.suppress(BotoCoreError, ClientError):
            if not s3.list_buckets()["Buckets"]:
                s3.create_bucket(Bucket="test")
            # A new server accepts one PUT, and then none for some seconds.
            return [s3.put_object(Bucket="test", Key="ready", Body=b"ready") for _ in range(3)]

    wait_for(serves, "a bucket that can be written", server)
    return s3


@pytest.fixture(scope="module")
def recipe(module_directory, s3):
    return save(module_directory / "fenced_object.py", block("files.md", "# fenced_object.py:"))


def test_exactly_one_of_three_concurrent_conditional_puts_succeeds(s3):
    """The races run at the same time, because the server delays each loser by a second."""

    def put(key, condition, barrier):
        barrier.wait()
        try:
            return s3.put_object(Bucket="test", Key=key, Body=os.urandom(16), **condition)["ETag"]
        except s3.exceptions.ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] in (409, 412), error

    conditions = {f"race-{number}": {"IfNoneMatch": "*"} for number in range(4)}
    with concurrent.futures.ThreadPoolExecutor(12) as writers:
        for _ in range(2):
            barrier = threading.Barrier(12)
            races = {key: [writers.submit(put, key, condition, barrier) for _ in range(3)] for key, condition in conditions.items()}
            for key, race in races.items():
                winners = [writer.result() for writer in race if writer.result()]
                assert len(winners) == 1, f"the server let {len(winners)} of 3 writers with {conditions[key]} win"
                conditions[key] = {"IfMatch": winners[0]}


def test_the_example_increments_a_counter(cluster, recipe):
    example = save(recipe.with_name("count.py"), block("files.md", "# count.py:"))
    assert [cluster.run("lock", "counter", "--wait", "10m", "--", sys.executable, example) for _ in range(2)] == ["1\n", "2\n"]


def intercept_puts(new_schedule, on_put):
    """Returns a new `FencedObject` and its exception `Refused`. `on_put` gets the arguments of each PUT, and may change them."""
    schedule, module, s3 = new_schedule(), {}, boto3.client("s3")
    exec(schedule.recipe.read_text(), module)

    def handler(params, **_):
        on_put(params)

    s3.meta.events.register("provide-client-params.s3.PutObject", handler)
    return module["FencedObject"](s3, "test", schedule.location), module["Refused"]


def test_the_check_refuses_a_server_that_ignores_put_preconditions(new_schedule):
    for ignored in "IfMatch", "IfNoneMatch":
        fenced, _ = intercept_puts(new_schedule, lambda put: put.pop(ignored, None))
        with contextlib.suppress(RuntimeError):
            fenced.check_server()
            require(False, f"the check accepts a server without {ignored}")


def test_a_stale_write_is_refused_after_an_aba_update_or_a_delete(new_schedule):
    puts = []
    fenced, refused = intercept_puts(new_schedule, lambda put: puts.append(dict(put)))
    for value in "A", "B", "A":
        fenced.update(NEXT, lambda _: value)
    with contextlib.suppress(ClientError):
        fenced.s3.put_object(**next(put for put in puts if '"B"' in put["Body"]))
    require(fenced.read() == "A", "a late copy of a PUT won")
    fenced.update(NEXT, lambda _: None)
    with contextlib.suppress(refused):
        fenced.update(EARLY, lambda _: "late")
    require(fenced.read() is None, "a late write won")


def test_a_lost_response_has_an_unknown_outcome_after_many_later_writes(new_schedule):
    with new_schedule(fault="503") as schedule:
        call = schedule.start_paused(EARLY).resume(until="change").resume(until="503 hides 200")
        for _ in range(20):
            schedule.run(NEXT)
    assert call.outcome == "unknown", f"the write was still remembered: {call}"


def test_a_paused_holder_loses_its_lease_and_its_late_write_changes_nothing(directory, cluster, new_schedule):
    check_paused_holder(directory, cluster, new_schedule, "PUT", "refused")


def test_fencing_holds_if_a_newer_holder_writes_at_any_step_of_a_call(new_schedule):
    run_all(overtaken(new_schedule), "refused")


def test_fencing_holds_if_two_writers_pause_at_any_pair_of_steps(new_schedule):
    run_all(interleaved(new_schedule), "refused")


@pytest.mark.parametrize(("fault", "hidden"), [("503", 200), ("timeout", 200), ("409", None)])
def test_no_write_is_lost_if_every_put_hits_a_fault(new_schedule, long, fault, hidden):
    faulty = functools.partial(new_schedule, fault=fault)
    schedules = run_all(
        [*overtaken(faulty, only="" if long else fault), *interleaved(faulty, stride=1 if long else 11), *shuffled(faulty, range(30 if long else 4))],
        "refused",
    )
    assert any(f"{fault} hides {hidden}" in call.steps for schedule in schedules for call in schedule.calls), f"no {fault} was injected"


def with_lost_responses(new_schedule):
    return overtaken(functools.partial(new_schedule, fault="503"))


check, old_writes = test_the_check_refuses_a_server_that_ignores_put_preconditions, test_a_stale_write_is_refused_after_an_aba_update_or_a_delete
forgotten = test_a_lost_response_has_an_unknown_outcome_after_many_later_writes
# Name, original text, replacement, the test that detects the bug, and the violation that it reports.
BUGS = [
    ("a check and then a plain PUT", "json.dumps(new), **condition", "json.dumps(new)", overtaken, "a write is lost"),
    ("a plain PUT for the first write", 'None}, {"IfNoneMatch": "*"}', "None}, {}", overtaken, "a write is lost"),
    ("no check of the token", 'if old["token"] > token:', "if False:", overtaken, "a late write won"),
    ("no fence before the read", 'if old["token"] < token:', "if False:", one_pause(NEXT, "change", EARLY), "an earlier holder disturbed"),
    ("no revision and no nonce", "json.dumps(new)", 'json.dumps(new | {"revision": 0, "nonces": []})', old_writes, "a late copy"),
    (
        "deleting the object",
        "                return value\n",
        "                if value is None:\n"
        "                    self.s3.delete_object(Bucket=self.bucket, Key=self.key)\n                return value\n",
        old_writes,
        "a late write won",
    ),
    ("a 412 as a lost race", 'now["nonces"][age] == nonce', "False", with_lost_responses, "a change took effect twice"),
    ("only the last nonce", '*old["nonces"][:19]', "", with_lost_responses, "an outcome is unknown"),
    (
        "a forgotten write as a lost race",
        "        raise OutcomeUnknown",
        "        return False\n        raise OutcomeUnknown",
        forgotten,
        "a refused write is visible",
    ),
    ("a check of If-Match alone", 'in {"IfNoneMatch": "*"},', 'in {"IfMatch": "other"},', check, "the check accepts"),
]


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug[0])
def test_an_injected_bug_is_detected(hosts, recipe, bug):
    check_bug_is_detected(hosts, recipe, *bug[1:])
