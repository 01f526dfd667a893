"""Runs the recipe for files from docs/files.md."""

import functools
import os
import re

import pytest

from checks import check_bug_is_detected, check_paused_holder, one_pause, run_all, save
from schedules import EARLY, FIRST, NEXT, READER, interleaved, overtaken, require, shuffled
from testkit import LEASEHOLD, attempt, block, run


@pytest.fixture(scope="module")
def recipe(module_directory):
    return save(module_directory / "fenced-file", block("files.md", "# fenced-file:"))


def test_the_example_increments_a_counter_and_a_failed_command_changes_nothing(cluster, recipe):
    environment = cluster.environment() | {"PATH": f"{LEASEHOLD.parent}:{os.environ['PATH']}"}
    counts = [run("sh", "-ec", block("files.md", "mkdir -p"), cwd=recipe.parent, env=environment) for _ in range(2)]
    failed = attempt(LEASEHOLD, "lock", "counter", "--", recipe, "shared/counter", "update", "false", cwd=recipe.parent, env=environment)
    counts.append(run(recipe, recipe.parent / "shared" / "counter", "read"))
    assert counts == ["1\n", "2\n", "2\n"] and failed.returncode == 1, f"the example gives {counts}, and {failed}"


def test_the_temp_file_is_synced_before_linking_and_the_directory_before_cleanup(new_schedule):
    with new_schedule() as schedule:
        schedule.run(FIRST)
        steps = schedule.start_paused(EARLY).resume().steps
    require(re.search(r'sync "\$draft".*\bln .*sync "\$dir".*\brm -f "\$dir', " ".join(steps)), f"an fsync is missing: {steps}")


def test_a_command_keeps_its_environment_and_all_its_output_is_published(new_schedule):
    schedule = new_schedule()
    environment = os.environ | {"LEASEHOLD_TOKEN": "1", "name": "ann", "QUOTING_STYLE": "c"}
    update = [schedule.recipe, schedule.location, "update", "sh", "-c"]
    run(*update, "echo $name", env=environment)
    ignores_a_failed_write = attempt("prlimit", "--fsize=4096", "--core=0", *update, "seq 30000; true", env=environment)
    require(ignores_a_failed_write.returncode != 0, "a part of the output was published")
    require(run(schedule.recipe, schedule.location, "read", env=environment) == "ann\n", "the output is wrong")


def test_a_paused_holder_loses_its_lease_and_its_late_write_changes_nothing(directory, cluster, new_schedule):
    check_paused_holder(directory, cluster, new_schedule, "ln", "unknown")


def test_fencing_holds_if_a_newer_holder_writes_at_any_step_of_a_call(new_schedule):
    run_all(overtaken(new_schedule), "refused", "unknown")


def test_fencing_holds_if_two_writers_pause_at_any_pair_of_steps(new_schedule, long):
    run_all(interleaved(new_schedule, stride=1 if long else 17), "refused", "unknown")


def test_random_schedules_lose_no_write(new_schedule, long):
    run_all(shuffled(new_schedule, range(100 if long else 10)), "refused")


check_fsyncs = test_the_temp_file_is_synced_before_linking_and_the_directory_before_cleanup
check_output = test_a_command_keeps_its_environment_and_all_its_output_is_published
before_the_link = functools.partial(interleaved, only="ln", stride=4)
# Name, original text, replacement, the test that detects the bug, and the violation that it reports.
BUGS = [
    ("the marker after the read", 'touch "$dir/$base"\nscan', 'scan\ntouch "$dir/$base"', one_pause(EARLY, "touch", FIRST), "a write is lost"),
    ("no check after the link", '[ "$largest" = "$name" ]', "true", before_the_link, "a write is lost"),
    ("no check before the link", '[ "$largest" = "$base" ]', "true", one_pause(NEXT, "change", EARLY), "a late holder was not refused"),
    ("an unknown outcome as a refusal", "fail 69", "fail 73", before_the_link, "a refused write is visible"),
    ("a rename for the link", 'ln "$draft"', 'mv "$draft"', functools.partial(interleaved, only='mv "$draft"', stride=4), "a write is lost"),
    ("a listing as a snapshot", '[ "$stamp" != "$before" ]', "! $opened", one_pause(READER, "within ls", NEXT), "a write is lost"),
    ("no retry of an open", "|| opened=false", "|| exit 1", one_pause(READER, "command exec", NEXT), "a call failed"),
    ("a stamp that repeats", 'echo "$name" >', "echo cleaned >", one_pause(READER, "within ls", NEXT), "a write is lost"),
    ("a draft as a file", "{10}$ ]]", "{10} ]]", one_pause(READER, "within ls", NEXT), "the holder could not write"),
    ("writing in place", "{ (eval", '"${@:3}" <&3 >"$dir/$name"; exit; { (eval', one_pause(EARLY, "change", READER), "a read got a part"),
    ("cleaning without drafts", r"^[0-9]{20}\. ]]", r"^[0-9]{20}\.[0-9]+$ ]]", functools.partial(overtaken, only="change"), "cleaning left more"),
    ("the variables of the recipe", 'eval "$callers_exports"', "true", check_output, "the output is wrong"),
    ("no pipe to the draft", ") | cat;", ");", check_output, "a part of the output"),
    ("no fsync of the directory", 'sync "$dir"', "", check_fsyncs, "an fsync is missing"),
]


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug[0])
def test_an_injected_bug_is_detected(hosts, recipe, bug):
    check_bug_is_detected(hosts, recipe, *bug[1:])
