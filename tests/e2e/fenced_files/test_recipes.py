"""Runs the recipes for files and for objects in S3, exactly as docs/files.md has them.

    target/python/bin/python tests/e2e/fenced-files             # both
    target/python/bin/python tests/e2e/fenced-files files       # or: objects
    target/python/bin/python tests/e2e/fenced-files --long      # every pair of steps, more random orders, and planted bugs

Needs SeaweedFS in target/seaweedfs, and the packages of tests/conformance/requirements.txt.
"""

import argparse
import atexit
import collections
import concurrent.futures
import contextlib
import functools
import os
import re
import signal
import sys
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "testkit" / "python"))

from stories import EARLY, FIRST, NEXT, READER, Host, Story, Violation, interleaved, overtaken, promise, shuffled
from testkit import (LEASEHOLD, ROOT, Cluster, Failure, Process, attempt, block, expect, free_port, run, run_script,
                     temporary_folder, wait_for)

MINUTES = [-4, 4, 0, -2, 2]


def save(path, text):
    path.write_text(text)
    path.chmod(0o755)
    return path


def play(title, stories, *outcomes):
    """Plays the stories. Each of these outcomes must occur, because the pauses would otherwise have had no effect."""
    stories = list(stories)
    seen = collections.Counter(call.outcome for story in stories for call in story.calls if call.token)
    expect(stories and all(seen[outcome] for outcome in outcomes), f"{title}: the outcomes are only {seen}")
    print(f"ok: {title}: {len(stories)} stories, updates {dict(seen)}", flush=True)
    return stories


def notice(hosts, recipe, bugs):
    """Plants each bug in the text of the recipe. Its test must report the promise that the bug breaks."""
    for title, old, new, test, broken in bugs:
        expect(old in recipe.read_text(), f"cannot plant the bug '{title}', because the recipe has no {old!r}")
        mutant = save(recipe.with_stem("mutant"), recipe.read_text().replace(old, new))
        try:
            list(test(functools.partial(Story, hosts, mutant)) or [])
        except Violation as violation:
            expect(str(violation).startswith(broken), f"the bug '{title}' should give '{broken}', but gives: {violation}")
            print(f"ok: noticed the bug '{title}': {broken}", flush=True)
        else:
            raise Failure(f"the bug '{title}' was not noticed")
        for host in hosts:
            if host.call:
                host.call.go()


def family(pid):
    children = [child for task in Path(f"/proc/{pid}/task").glob("*/children") for child in task.read_text().split()]
    return [int(pid), *(descendant for child in children for descendant in family(child))]


def a_paused_holder_loses_its_lease_and_its_late_write_changes_nothing(folder, cluster, new_story, last_step, outcome):
    def holder(minutes, *options):
        return Host(folder, minutes, [LEASEHOLD, "lock", "data", *options, "--"], cluster.environment())

    with new_story() as story:
        paused = holder(5, "--ttl", "5s")
        late = story.hold(int(paused.token), paused).go(until="change").go(until=last_step)
        # The watchdog stops, too, because it would otherwise end the program in time.
        stopped = family(paused.pid)
        try:
            for pid in stopped:
                os.kill(pid, signal.SIGSTOP)
            successor = holder(-5, "--wait", "5m")
            update = story.run(int(successor.token), successor)
            expect(not late.outcome and update.token > late.token, f"the holder was not overtaken: {story.calls}")
            for pid in family(paused.program):
                os.kill(pid, signal.SIGCONT)
            promise(late.go().outcome == outcome and story.run(READER).content == update.line + "\n", f"a late write won: {story.calls}")
        finally:
            for pid in stopped:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
    print("ok: a paused holder loses its lease, and its late write changes nothing", flush=True)


def one_pause(token, step, other):
    """A test that holds one call before this step, while another call runs."""

    def test(new_story):
        with new_story() as story:
            story.run(FIRST)
            call = story.hold(token).go(until=step)
            expect(not call.outcome, f"the call has no step {step!r}: {call}")
            story.run(other)

    return test


def the_draft_is_synced_before_the_link_and_the_directory_before_the_cleaning(new_story):
    with new_story() as story:
        story.run(FIRST)
        steps = story.hold(EARLY).go().steps
    promise(re.search(r'sync "\$draft".*\bln .*sync "\$dir".*\brm -f "\$dir', " ".join(steps)), f"a sync is missing: {steps}")


def a_command_keeps_its_environment_and_all_its_output_is_published(new_story):
    story = new_story()
    environment = os.environ | {"LEASEHOLD_TOKEN": "1", "name": "ann", "QUOTING_STYLE": "c"}
    update = [story.recipe, story.place, "update", "sh", "-c"]
    run(*update, "echo $name", env=environment)
    ignores_a_failed_write = attempt("prlimit", "--fsize=4096", "--core=0", *update, "seq 30000; true", env=environment)
    promise(ignores_a_failed_write.returncode != 0, "a part of the output was published")
    promise(run(story.recipe, story.place, "read", env=environment) == "ann\n", "the output is wrong")


def files(folder, long):
    recipe = save(folder / "fenced-file", block("files.md", "# fenced-file:"))
    hosts = [Host(folder, minutes) for minutes in MINUTES]
    new_story = functools.partial(Story, hosts, recipe)
    with temporary_folder() as inner:
        cluster = Cluster(inner)
        environment = cluster.environment() | {"PATH": f"{LEASEHOLD.parent}:{os.environ['PATH']}"}
        counts = [run("sh", "-ec", block("files.md", "mkdir -p"), cwd=folder, env=environment) for _ in range(2)]
        failed = attempt(LEASEHOLD, "lock", "counter", "--", recipe, "shared/counter", "update", "false", cwd=folder, env=environment)
        counts.append(run(recipe, folder / "shared" / "counter", "read"))
        expect(counts == ["1\n", "2\n", "2\n"] and failed.returncode == 1, f"the example gives {counts}, and {failed}")
        a_paused_holder_loses_its_lease_and_its_late_write_changes_nothing(inner, cluster, new_story, "ln", "unknown")

    synced = the_draft_is_synced_before_the_link_and_the_directory_before_the_cleaning
    whole = a_command_keeps_its_environment_and_all_its_output_is_published
    synced(new_story)
    whole(new_story)
    play("a call is overtaken at each step", overtaken(new_story), "refused", "unknown")
    play("two writers are held", interleaved(new_story, stride=1 if long else 17), "refused", "unknown")
    play("random orders", shuffled(new_story, range(100 if long else 10)), "refused")

    if not long:
        return
    before_the_link = functools.partial(interleaved, only="ln", stride=4)
    notice(hosts, recipe, [
        ("the marker after the read", 'touch "$dir/$base"\nscan', 'scan\ntouch "$dir/$base"', one_pause(EARLY, "touch", FIRST), "a write is lost"),
        ("no check after the link", '[ "$largest" = "$name" ]', "true", before_the_link, "a write is lost"),
        ("no check before the link", '[ "$largest" = "$base" ]', "true", one_pause(NEXT, "change", EARLY),
         "a late holder was not refused"),
        ("an unknown outcome as a refusal", "fail 69", "fail 73", before_the_link, "a refused write is visible"),
        ("a rename for the link", 'ln "$draft"', 'mv "$draft"', functools.partial(interleaved, only='mv "$draft"', stride=4),
         "a write is lost"),
        ("a listing as a snapshot", '[ "$stamp" != "$before" ]', "! $opened", one_pause(READER, "within ls", NEXT),
         "a write is lost"),
        ("no retry of an open", "|| opened=false", "|| exit 1", one_pause(READER, "command exec", NEXT), "a call failed"),
        ("a stamp that repeats", 'echo "$name" >', "echo cleaned >", one_pause(READER, "within ls", NEXT), "a write is lost"),
        ("a draft as a file", "{10}$ ]]", "{10} ]]", one_pause(READER, "within ls", NEXT), "the holder could not write"),
        ("writing in place", '{ (eval', '"${@:3}" <&3 >"$dir/$name"; exit; { (eval', one_pause(EARLY, "change", READER),
         "a read got a part"),
        ("cleaning without drafts", r"^[0-9]{20}\. ]]", r"^[0-9]{20}\.[0-9]+$ ]]", functools.partial(overtaken, only="change"),
         "cleaning left more"),
        ("the variables of the recipe", 'eval "$callers_exports"', "true", whole, "the output is wrong"),
        ("no pipe to the draft", ") | cat;", ");", whole, "a part of the output"),
        ("no sync of the directory", 'sync "$dir"', "", synced, "a sync is missing"),
    ])


def start_s3(folder):
    """Starts SeaweedFS with one bucket, and tells boto3 of it through the environment."""
    import boto3
    from botocore.exceptions import BotoCoreError, ClientError

    parts = ["master", "volume", "filer", "s3"]
    ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ["", ".grpc"]}
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(AWS_ENDPOINT_URL=f"http://127.0.0.1:{ports['s3.port']}", AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="test",
                      AWS_DEFAULT_REGION="us-east-1", AWS_RETRY_MODE="standard", BUCKET="test", no_proxy="127.0.0.1")
    server = Process(folder, "seaweedfs", [
        ROOT / "target/seaweedfs/bin/weed", "server", "-s3", "-ip=127.0.0.1", f"-dir={folder}", "-master.telemetry=false",
        "-s3.port.iceberg=0", "-volume.minFreeSpace=0",
        f"-filer.localSocket={folder}/filer", f"-s3.localSocket={folder}/s3", *(f"-{name}={port}" for name, port in ports.items()),
    ], cwd=folder, env=os.environ | {"WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"})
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


def one_of_three_racing_puts_wins_with_each_condition(s3):
    """The races run at the same time, because the server delays each loser by a second."""

    def put(key, condition, barrier):
        barrier.wait()
        try:
            return s3.put_object(Bucket="test", Key=key, Body=os.urandom(16), **condition)["ETag"]
        except s3.exceptions.ClientError as error:
            expect(error.response["ResponseMetadata"]["HTTPStatusCode"] in (409, 412), error)

    conditions = {f"race-{number}": {"IfNoneMatch": "*"} for number in range(4)}
    with concurrent.futures.ThreadPoolExecutor(12) as writers:
        for _ in range(2):
            barrier = threading.Barrier(12)
            races = {key: [writers.submit(put, key, condition, barrier) for _ in range(3)] for key, condition in conditions.items()}
            for key, race in races.items():
                winners = [writer.result() for writer in race if writer.result()]
                expect(len(winners) == 1, f"the server let {len(winners)} of 3 writers with {conditions[key]} win")
                conditions[key] = {"IfMatch": winners[0]}
    print("ok: one of three racing PUTs wins, with each condition", flush=True)


def objects(folder, long):
    s3 = start_s3(folder)
    recipe = save(folder / "fenced_object.py", block("files.md", "# fenced_object.py:"))
    hosts = [Host(folder, minutes) for minutes in MINUTES]
    new_story = functools.partial(Story, hosts, recipe)

    @contextlib.contextmanager
    def watched(new_story, on_put):
        """Yields the recipe's class for a new object. `on_put` gets the arguments of each PUT, and may change them."""
        story, module = new_story(), {}
        exec(story.recipe.read_text(), module)

        def handler(params, **_):
            on_put(params)

        s3.meta.events.register("provide-client-params.s3.PutObject", handler)
        try:
            yield module["FencedObject"](s3, "test", story.place), module["Refused"]
        finally:
            s3.meta.events.unregister("provide-client-params.s3.PutObject", handler)

    def the_check_refuses_a_server_that_ignores_a_condition(new_story):
        for ignored in "IfMatch", "IfNoneMatch":
            with watched(new_story, lambda put: put.pop(ignored, None)) as (fenced, _), contextlib.suppress(RuntimeError):
                fenced.check_server()
                promise(False, f"the check accepts a server without {ignored}")

    def no_old_write_returns_after_an_equal_value_or_none(new_story):
        puts = []
        with watched(new_story, lambda put: puts.append(dict(put))) as (fenced, refused):
            for value in "A", "B", "A":
                fenced.update(NEXT, lambda _: value)
            with contextlib.suppress(s3.exceptions.ClientError):
                s3.put_object(**next(put for put in puts if '"B"' in put["Body"]))
            promise(fenced.read() == "A", "a late copy of a PUT won")
            fenced.update(NEXT, lambda _: None)
            with contextlib.suppress(refused):
                fenced.update(EARLY, lambda _: "late")
            promise(fenced.read() is None, "a late write won")

    def a_lost_answer_is_overtaken_by_more_writes_than_the_object_remembers(new_story):
        with new_story(fault="503") as story:
            call = story.hold(EARLY).go(until="change").go(until="503 hides 200")
            for _ in range(20):
                story.run(NEXT)
        expect(call.outcome == "unknown", f"the write was still remembered: {call}")

    one_of_three_racing_puts_wins_with_each_condition(s3)
    check, old_writes = the_check_refuses_a_server_that_ignores_a_condition, no_old_write_returns_after_an_equal_value_or_none
    forgotten = a_lost_answer_is_overtaken_by_more_writes_than_the_object_remembers
    with temporary_folder() as inner:
        cluster, example = Cluster(inner), save(folder / "count.py", block("files.md", "# count.py:"))
        counts = [cluster.run("lock", "counter", "--wait", "10m", "--", sys.executable, example) for _ in range(2)]
        expect(counts == ["1\n", "2\n"], f"the example gives {counts}")
        a_paused_holder_loses_its_lease_and_its_late_write_changes_nothing(inner, cluster, new_story, "PUT", "refused")
    for test in check, old_writes, forgotten:
        test(new_story)
    play("a call is overtaken at each step", overtaken(new_story), "refused")
    play("two writers are held", interleaved(new_story), "refused")
    for fault, hidden in [("503", 200), ("timeout", 200), ("409", None)]:
        faulty = functools.partial(new_story, fault=fault)
        stories = play(f"the same with a {fault} for each write", [
            *overtaken(faulty, only="" if long else fault), *interleaved(faulty, stride=1 if long else 11),
            *shuffled(faulty, range(30 if long else 4))], "refused")
        expect(any(f"{fault} hides {hidden}" in call.steps for story in stories for call in story.calls), f"no {fault} was injected")

    if not long:
        return

    def with_lost_answers(new_story):
        return overtaken(functools.partial(new_story, fault="503"))

    notice(hosts, recipe, [
        ("a check and then a plain PUT", "json.dumps(new), **condition", "json.dumps(new)", overtaken, "a write is lost"),
        ("a plain PUT for the first write", 'None}, {"IfNoneMatch": "*"}', "None}, {}", overtaken, "a write is lost"),
        ("no check of the token", 'if old["token"] > token:', "if False:", overtaken, "a late write won"),
        ("no fence before the read", 'if old["token"] < token:', "if False:", one_pause(NEXT, "change", EARLY),
         "an earlier holder disturbed"),
        ("no revision and no nonce", "json.dumps(new)", 'json.dumps(new | {"revision": 0, "nonces": []})', old_writes, "a late copy"),
        ("deleting the object", "                return value\n", "                if value is None:\n"
         "                    self.s3.delete_object(Bucket=self.bucket, Key=self.key)\n                return value\n",
         old_writes, "a late write won"),
        ("a 412 as a lost race", 'now["nonces"][age] == nonce', "False", with_lost_answers, "a change took effect twice"),
        ("only the last nonce", '*old["nonces"][:19]', "", with_lost_answers, "an outcome is unknown"),
        ("a forgotten write as a lost race", "        raise OutcomeUnknown", "        return False\n        raise OutcomeUnknown",
         forgotten, "a refused write is visible"),
        ("a check of If-Match alone", 'in {"IfNoneMatch": "*"},', 'in {"IfMatch": "other"},', check, "the check accepts"),
    ])


def main():
    groups = {"files": files, "objects": objects}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("group", nargs="?", choices=groups)
    parser.add_argument("--long", action="store_true")
    options = parser.parse_args()
    with temporary_folder() as folder:
        if options.group:
            return groups[options.group](folder, options.long)
        command = [sys.executable, Path(__file__).parent, *sys.argv[1:]]
        for process in [Process(folder, group, [*command, group], ending=signal.SIGTERM) for group in groups]:
            process.wait()
            print(f"{process.name}:\n{process.output()}", flush=True)
            expect(process.returncode == 0, f"the group {process.name} has failed")


run_script(main)
