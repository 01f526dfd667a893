#!/usr/bin/env python3
"""Shows that the suite can fail: it plants bugs in the Go library, and one scenario must notice each.

    tests/conformance/mutations.py
    tests/conformance/mutations.py no-margin drops-slow-attempt

A bug counts only if the driver builds with it, and its scenario fails with the expected words. It needs Go, a C
compiler and openssl. The sources are not changed.
"""

import argparse
import json
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import testkit
from suites import GO_RACE
from testkit import Failure

HERE = Path(__file__).resolve().parent
LIBRARY = HERE.parents[1] / "clients" / "go"
# With the flags of the driver's build, which has filled the cache.
GO = {"CC": "gcc"} | os.environ | {"CGO_ENABLED": "1", "GOFLAGS": GO_RACE, "GOPROXY": "off", "GOTOOLCHAIN": "local"}
# Used instead of a rule number for the rules of docs/reference/shards.md.
SHARDS = "S"

# Only one build runs at a time, to leave CPU time for the running scenarios.
_building = threading.Lock()


class Bug(NamedTuple):
    """`text` occurs in `file` exactly once. `rule` is a rule in docs/reference/client-rules.md.

    `rows` selects rows of the table in inputs.py.
    """

    name: str
    rule: int | str
    scenario: int
    expected_failure: str
    file: str
    text: str
    replacement: str
    rows: str = ""

    def changed_source(self) -> str:
        """The text of `file` with the bug."""
        source = (LIBRARY / self.file).read_text()
        if (count := source.count(self.text)) != 1:
            raise Failure(f"{self.name}: {self.text!r} occurs {count} times in {LIBRARY / self.file}, expected once")
        return source.replace(self.text, self.replacement)


def input_bug(name: str, row: str, expected_failure: str, file: str, text: str, replacement: str) -> Bug:
    """A bug that one row of the table in inputs.py must detect."""
    return Bug(name, 16, 87, f"{row} -- {expected_failure}", file, text, replacement, f"^{row}$")


BUGS = [
    Bug(
        "counts-from-answer",
        1,
        14,
        "were left, although each answer took",
        "renew.go",
        "l.extend(sent, result.Claim.Lease, now)",
        "sent != now && l.extend(now, result.Claim.Lease, now)",
    ),
    Bug("no-margin", 1, 1, "leave no margin", "lease.go", "/1001*999 - 2*time.Millisecond", ""),
    Bug("ignores-suspension", 1, 18, "succeeds after a suspension", "internal/clock/clock.go", "+ asleep", "+ 0*asleep"),
    Bug("check-without-clock", 2, 18, "succeeds after a suspension", "lease.go", "if l.Remaining() > 0 {", "if l.loss == nil {"),
    Bug(
        "late-renewal-revives",
        2,
        13,
        "the lost lease is valid again",
        "renew.go",
        "case l.remaining(now) == 0:",
        "case l.loss != nil: if l.extend(sent, result.Claim.Lease, now) { l.loss, l.lost, l.isFinished = nil, make(chan struct{}), false }",
    ),
    Bug(
        "new-id-for-retry",
        3,
        7,
        "must succeed, but got {'error': 'HELD'",
        "acquire.go",
        "\t\treturn request\n",
        "\t\tif !waits { request.RequestID = newRequestID() }; return request\n",
    ),
    Bug("holder-follows-other-cluster", 3, 21, "must fail with an error", "cluster.go", " && c.leases == 0", ""),
    Bug("names-no-cluster", 3, 21, "the other cluster has granted a lease", "node.go", 'header["Leasehold-Cluster-Id"]', 'header["Unknown"]'),
    Bug(
        "new-id-for-each-wait",
        4,
        5,
        "the rival has overtaken the waiter",
        "acquire.go",
        "\t\treturn request\n",
        "\t\trequest.RequestID = newRequestID(); return request\n",
    ),
    Bug("waits-at-one-node", 4, 12, "for the answer to", "call.go", "r.send(ctx, link.node)", "r.send(ctx, nil)"),
    Bug("reports-wait-over-as-ended", 5, 4, "must fail with WAIT_OVER", "acquire.go", '"wait over"', '"never"'),
    Bug(
        "gives-up-after-expiry",
        5,
        9,
        "must succeed, but got {'error': 'ENDED'",
        "acquire.go",
        "case hasExpired && left > 0:",
        "case hasExpired: return err; case false:",
    ),
    Bug("returns-aged-grant", 6, 8, "the lease was returned with", "acquire.go", "least := lease.ttl / 2", "least := lease.ttl * 0"),
    Bug(
        "ignores-token-of-renewal",
        6,
        20,
        "the event that 'granted-twice' is lost",
        "renew.go",
        "case result.Claim.Lease.Token != l.token:",
        "case false:",
    ),
    Bug("renews-at-one-node", 7, 11, "'a' is lost", "renew.go", "c.cluster.pick(previous)", "c.cluster.pick(nil)"),
    Bug(
        "drops-slow-attempt", 7, 15, "'a' is lost", "renew.go", "case l.remaining(now) == 0:", "case l.remaining(now) == 0 || l.schedule.latest != r:"
    ),
    Bug(
        "no-cancel-after-cancellation",
        8,
        6,
        "queueLength = 0",
        "acquire.go",
        "if acquire.unsettled > 0 &&",
        "if acquire.unsettled > 0 && ctx.Err() == nil &&",
    ),
    Bug(
        "no-cancel-before-refusal",
        8,
        7,
        "granted after the library had reported HELD",
        "acquire.go",
        "if acquire.unsettled > 0 &&",
        'if acquire.unsettled > 0 && failure.Reason != "HELD" &&',
    ),
    Bug(
        "releases-before-loss",
        9,
        10,
        "succeeds while the rival holds",
        "lease.go",
        "how ending) error {\n",
        "how ending) error {\n_ = l.client.cancel(ownClaim{}, cancelRequest{RequestID: l.requestID}, nil).wait(ctx)\n",
    ),
    Bug("work-stopped-after-loss", 10, 19, "must fail with UNAVAILABLE", "lease.go", "(now), byLoss)", "(now), byRelease)"),
    Bug("no-notice", 2, 26, "notice for 'early'", "lease.go", "left <= l.noticePeriod || ", ""),
    Bug(
        "no-renewal-after-notice",
        7,
        26,
        "a renewal after the notice",
        "renew.go",
        "case l.remaining(now) == 0:",
        "case l.remaining(now) == 0 || l.notice != nil:",
    ),
    Bug("context-without-clock", 2, 27, "no notice after a suspension", "context.go", "Err() error {\n\treadClocks(c)\n", "Err() error {\n"),
    Bug("release-hides-loss", 9, 28, "must fail with LOST", "client.go", " || c.wasEndedByOthers(pending.request.RequestID, deadline)", ""),
    Bug("retried-release-is-loss", 9, 28, "must succeed, but got {'error': 'LOST'", "client.go", "cancel.unsettled == 1", "true"),
    Bug("renews-after-max-hold", 7, 29, "the event that 'hangs' is lost", "renew.go", "case l.renewUntil.Remaining(now) == 0:", "case false:"),
    Bug("late-waiter-gives-up", 5, 30, "queueLength = 1", "acquire.go", 'c.warnAboutLostPlace(resource, "its claim has expired")', "return err"),
    Bug("wait-names-no-holder", 5, 31, "the holder's name in the error", "held.go", "state.Lease != nil {", "false {"),
    Bug("release-skips-hold-at-least", 10, 32, "must fail with IN_LOCK_DELAY", "lease.go", " && l.options.HoldAtLeast == 0", ""),
    Bug("keeps-part-of-set", 8, 33, "the list must be", "set.go", "c.discardAll(ctx, leases, waitEnds)", "c.discardAll(ctx, nil, waitEnds)"),
    Bug(
        "observer-hides-recovery",
        3,
        34,
        "the same leader after the outage",
        "watch.go",
        "w.report(observation{err: failure})",
        "w.publish(observation{err: failure})",
    ),
    Bug("read-counts-as-watch", 3, 35, "the observer without a watch", "watch.go", "if hasWorked {", "if true {"),
    Bug("closes-polls-early", 4, 5, "a healthy waiter was marked", "node.go", "limit+max(limit/4, grace)", "limit*2/3"),
    Bug("notice-counts-as-finished", 10, 58, "must say abandoned", "lease.go", " && (l.notice == nil || l.wasAskedToStop)", ""),
    Bug("hand-over-counts-as-abandoned", 10, 58, "must say released", "lease.go", " || l.wasAskedToStop)", ")"),
    Bug("ignores-stale-token", 12, 65, "succeeds after the store has refused", "fenced.go", "f.lease.loseToken(refusal)", ""),
    Bug(
        "stale-token-cancels-claim",
        12,
        65,
        "before the application has released it",
        "lease.go",
        "l.invalidate(refusal, byLoss)",
        'l.invalidate(refusal, byLoss); if !l.isFinished { l.finish("", byLoss) }',
    ),
    Bug("unconditional-write", 12, 67, "has undone", "unnumbered.go", "request.UnchangedSince = strconv.FormatUint(u.revision.Load(), 10)", ""),
    Bug("first-refused-token-is-final", 13, 52, "the waiter has ended with", "call.go", " && r.cluster.hasOnly(r.unaccepted)", ""),
    Bug("takes-empty-bearer-file", 13, 52, "anonymous has no permission", "credentials.go", 'c.bearerFile.path != "" && token == ""', "false"),
    Bug("unknown-end-is-final", 14, 55, "must succeed, but got {'error': 'ENDED'", "acquire.go", 'why != "cancelled"', 'why == "forced"'),
    Bug("unknown-reason-is-not-applied", 14, 55, "the Cancel after an unknown outcome", "wire.go", 'w.Metadata["applied"] != "no"', "false"),
    Bug(
        "unknown-fault-is-final",
        14,
        55,
        "must succeed, but got {'error': 'NOVA'",
        "wire.go",
        "slices.Contains(faultCodes, w.Code)",
        'slices.Contains(faultCodes, "")',
    ),
    Bug(
        "close-gives-no-notice", 15, 56, "the stop notice at `close`", "close.go", "l.giveNotice(closedReason, slog.LevelWarn)", "_ = slog.LevelWarn"
    ),
    Bug("loss-names-no-node", 15, 57, "127.0.0", "explain.go", 'text += "; " + failure.Message', 'text += "; " + failure.Reason'),
    Bug("counts-no-failed-renewal", 15, 59, "the count of a renewal without a response", "explain.go", "s.FailedRenewals++", ""),
    Bug("waits-silently", 15, 60, "the hint in the log", "cluster.go", "time.Since(c.warnedAt) > time.Minute", "false"),
    Bug("takes-silence-for-a-wait", 15, 61, "a warning with the node's address", "poll.go", "r.warnAboutLongOutage()", ""),
    Bug("prints-secret", 16, 60, "the error shows a secret", "credentials.go", "!looksLikePath(f.path)", "false"),
    input_bug("keeps-byte-order-mark", "id: from an env file of Windows", "it is refused", "text.go", r" || r == '\uFEFF'", ""),
    input_bug(
        "drops-trimmed-id", "id: another one, with spaces around it", "`acquire` must fail", "config.go", 'c.getenv("LEASEHOLD_CLUSTER_ID")', '""'
    ),
    input_bug("shows-password", "endpoints: a password with a comma", "the error shows", "config.go", 'strings.Contains(listed, "@")', "false"),
    input_bug("empty-ca-is-plain", "variable: an empty CA", "it is accepted", "credentials.go", "len(empty) > 0", "false"),
    input_bug("trusts-one-ca", "pem: indented as in YAML", "`put_inherited` must", "credentials.go", "range roots {", "range roots[:1] {"),
    input_bug("sends-only-leaf", "pem: indented as in YAML", "`acquire` must", "credentials.go", "encodeChain(chain)", "encodeChain(chain[:1])"),
    input_bug("reads-part-of-pem", "pem: an appended part in UTF-16", "it is accepted", "pem.go", r'strings.Contains(content, "\x00")', "false"),
    input_bug("takes-first-key", "key: two keys", "it is accepted", "pem.go", "len(parsed.keys) != 1", "len(parsed.keys) == 0"),
    input_bug("hides-encryption", "key: encrypted PKCS#8", "the error must say", "pem.go", 'label == "ENCRYPTED PRIVATE KEY" || ', ""),
    input_bug("sends-any-bearer", "bearer: typographic quotes", "it is accepted", "credentials.go", " || r > '~'", ""),
    input_bug("trims-name", "name: spaces around it", "`put_inherited` must", "grant.go", "FencedAs: resource,", "FencedAs: trim(resource),"),
    Bug("trusts-slewed-clock", 1, 81, "TWO HOLDERS", "internal/clock/clock.go", "return max(monotonic, s.Raw-earlier.Raw)", "return monotonic*11/12"),
    Bug("accepts-two-clusters", 3, 78, "must fail with OTHER_CLUSTER", "cluster.go", 'found != "" && found != expected {', "false {"),
    Bug("restore-ends-waiter", 3, 79, "the waiter has ended with", "acquire.go", "waitsOutConflict: waits, ", ""),
    Bug(
        "store-restore-is-final",
        3,
        80,
        "for the answer to",
        "cluster.go",
        " && !c.isPinned && c.leases",
        " && c.service == leaseService && !c.isPinned && c.leases",
    ),
    Bug("overlaps-polls", 4, 72, "s for two waiters to fit", "call.go", "r.timeout = a.limit + pollGrace", "r.timeout = a.limit; a.limit *= 2"),
    Bug("loses-place-silently", 4, 30, "has lost its place", "acquire.go", 'c.warnAboutLostPlace(resource, "its claim has expired")', ""),
    Bug("renewer-stops-at-fault", 17, 82, "notice", "renew.go", "c.cluster.surveySoon()", "c.cluster.stop()"),
    Bug("close-frees-resource", 18, 73, "`close` has ended", "close.go", "case !l.isInUse || l.options.isMembership:", "case true:"),
    Bug("close-stops-renewals", 18, 73, "'working' is lost", "renew.go", "<-c.cluster.ctx.Done()", "<-c.open.Done()"),
    Bug("renews-for-ever-after-close", 18, 73, "the event that 'forgotten' is lost", "close.go", "if l.options.MaxHold == 0 {", "if false {"),
    Bug("unused-grant-is-held", 19, 74, "must fail with UNAVAILABLE", "remnants.go", "if claim.delay == 0 {", "if true {"),
    Bug("own-delay-hides-holder", 19, 74, "must fail with HELD", "held.go", 'refusal.Reason != "HELD" && ', ""),
    Bug("pending-cancel-is-held", 19, 75, "must fail with UNAVAILABLE", "held.go", "if !isValid {", "if false {"),
    Bug("deadline-for-each-step", 20, 76, "must end within", "set.go", "deadline := waitEnds.Add(", "deadline := time.Now().Add("),
    Bug("plain-read-is-not-fenced", 21, 71, "the previous holder has written", "renew.go", "processLeases.add(lease)", ""),
    Bug("refusal-ends-plain-read", 21, 71, "must succeed", "store.go", " || failure.isFault()", " || failure != nil"),
    Bug("waits-for-itself-silently", 22, 77, "is not reentrant", "acquire.go", "options.Wait > 0 && options.Slots == 0", "false"),
    Bug("reconnect-needs-resolver", 23, 83, "a new connection", "node.go", '"tcp", n.address', '"tcp", n.name'),
    Bug(
        "never-looks-up-again",
        23,
        84,
        "the new address",
        "survey.go",
        "name.lookups == 0 || began.Sub(name.lookupAt) >= lookupHedge",
        "name.nodes == nil",
    ),
    Bug("round-without-predecessors", 24, 89, "the client has taken", "round.go", "previous = request.RequestID", ""),
    Bug("ignores-leader-hint", 3, 93, "a call to the new leader", "node.go", "l.hint.Store(&leaderID[0])", ""),
    Bug(
        "new-sequence-for-retry",
        25,
        91,
        "was applied 2 times",
        "writer.go",
        "w.unsettled++",
        "w.unsettled++; w.handle.lease.writer.sequence++; w.request.Sequence = w.handle.lease.writer.sequence",
    ),
    Bug("no-damping", SHARDS, 36, "before four ttls", "roster.go", " && !r.dampedUntil[other].After(now)", ""),
    Bug("ignores-capacity", SHARDS, 45, "to take over", "roster.go", "[]int{n.atMost, n.capacity}", "[]int{n.atMost}"),
    Bug("hides-full-quota", SHARDS, 46, "the lower capacity", "shards.go", "w.send(shardEvent{kind: claimRefused})", ""),
    Bug("checks-count-once", SHARDS, 38, "another count", "membership.go", "if watched == nil {", "if false {"),
    Bug(
        "stop-is-loss",
        SHARDS,
        39,
        "the shares [1, 1]",
        "shards.go",
        ".askToStop(why.text, why.level, w.options.StopTimeout)",
        ".lose(why.text, byLoss)",
    ),
    Bug(
        "releases-hanging-work",
        SHARDS,
        40,
        "released while its work ran",
        "balancer.go",
        "b.setPhase(shard, overdue, now)",
        "b.endLease(token, true)",
    ),
    Bug("backoff-stays", SHARDS, 41, "the backoffs must be", "failures.go", "min(2*last.length,", "min(last.length,"),
    Bug("releases-failed-work", SHARDS, 41, "lockDelayCount = 1", "balancer.go", "b.endLease(token, false)", "b.endLease(token, true)"),
    Bug("no-stop-timeout", SHARDS, 62, "the shares [1, 1]", "lease.go", "limitRenewals(now, stopTimeout,", "limitRenewals(now, never,"),
    Bug("refusal-ends-worker", SHARDS, 63, "the stats", "shards.go", " || w.hasJoined.Load()", ""),
    Bug("hides-unowned-shards", SHARDS, 64, "the stats", "shards.go", "if actions.countOwners {", "if false {"),
    Bug(
        "leaves-cancelled-grant",
        SHARDS,
        42,
        "a claim or lock-delay remains",
        "acquire.go",
        "if acquire.unsettled > 0 &&",
        "if acquire.unsettled > 0 && ctx.Err() == nil &&",
    ),
    Bug(
        "broken-watch-stops-shards",
        SHARDS,
        43,
        "times, instead of 6",
        "membership.go",
        "sleep(ctx, relistPause",
        "w.send(shardEvent{kind: groupLeft}); sleep(ctx, relistPause",
    ),
    Bug("ignores-at-most", SHARDS, 44, "the shares [2]", "roster.go", "[]int{n.atMost, n.capacity}", "[]int{n.capacity}"),
]


def build(bug: Bug, directory: Path) -> list:
    """Returns the command of the driver with the bug."""
    changed, overlay, driver = directory / f"{bug.name}.go", directory / f"{bug.name}.json", directory / bug.name
    changed.write_text(bug.changed_source())
    overlay.write_text(json.dumps({"Replace": {str(LIBRARY / bug.file): str(changed)}}))
    testkit.run("go", "build", "-overlay", overlay, "-buildvcs=false", "-ldflags=-s -w", "-o", driver, "./internal/driver", cwd=LIBRARY, env=GO)
    return [driver]


def is_bug_detected(bug: Bug, directory: Path, leasehold: Path) -> bool:
    with _building:
        driver = build(bug, directory)
    done = testkit.attempt(sys.executable, HERE / "run.py", "--leasehold", leasehold, "--only", bug.scenario, "--rows", bug.rows, "--", *driver)
    noticed = done.returncode != 0 and bug.expected_failure in done.stdout
    line = f"{'noticed' if noticed else 'MISSED '}  rule {bug.rule:>2}  scenario {bug.scenario:2}  {bug.name}\n"
    print(line if noticed else f"{line}expected {bug.expected_failure!r} in:\n{done.stdout}{done.stderr}", end="", flush=True)
    return noticed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="BUG", help="plant only these bugs")
    parser.add_argument("--leasehold", default=testkit.LEASEHOLD, metavar="BINARY", help="by default $LEASEHOLD_BINARY, or the release build")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    options = parser.parse_args()
    known = [bug.name for bug in BUGS]
    if unknown := set(options.names) - set(known):
        parser.error(f"there is no bug {min(unknown)}; the bugs are {', '.join(known)}")
    bugs = [bug for bug in BUGS if bug.name in (options.names or known)]
    with testkit.temporary_directory() as directory, ThreadPoolExecutor(len(bugs)) as pool:
        noticed = sum(pool.map(lambda bug: is_bug_detected(bug, directory, options.leasehold), bugs))
    if options.json:
        options.json.write_text(json.dumps({"planted_bugs_noticed": noticed}))
    print(f"{noticed} of {len(bugs)} planted bugs were noticed")
    if noticed < len(bugs):
        raise Failure("the runner has missed a bug, or has failed for another reason")


if __name__ == "__main__":
    testkit.run_script(main)
