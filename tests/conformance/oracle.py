"""The oracle of the generated sequences. It sees only the driver protocol, the log and the cluster, so it judges every library alike.

It knows no library's state. It compares what the library has said with what the runner has done, and gives each doubt to the library.
So a busy machine can hide a bug, but does not cause a failure. Instants are in seconds, as `time.monotonic` returns them.
"""

import math
import time
from collections import Counter
from dataclasses import dataclass, field

from cluster import RIVAL
from driver import FOREVER, Driver, Lease, Request, expect
from report_scenarios import LOSS, NOTICE, log_lines
from testbed import Testbed

# The request timeout of the driver, in milliseconds.
TIMEOUT = 2_000
# Seconds by which a call may miss its deadline, or an event may be late.
SLACK = 6
HELD = ("HELD", "IN_LOCK_DELAY", "WAIT_OVER")


@dataclass
class Span:
    start: float
    end: float = math.inf

    def overlap(self, other: "Span") -> float:
        """The length of the common part. It is negative without one."""
        return min(self.end, other.end) - max(self.start, other.start)


@dataclass(eq=False)
class Claim:
    """One `acquire` or `acquire_all`, and what the runner knows about it."""

    step: int
    request: Request
    is_polled: bool = False
    # The token of each resource, after the grant. The driver reports nothing more about a set, so only an `acquire` has a `lease`.
    tokens: dict[str, int] = field(default_factory=dict)
    lease: Lease | None = None
    cancelled_at: float = math.inf
    # The first `release` or `abandon`.
    ending: Request | None = None
    # From this instant on, the library must treat the lease as over.
    over_at: float = math.inf
    # Whether the lease was over before the application ended it.
    is_lost: bool = False
    notice_due_at: float = math.inf

    @property
    def resources(self) -> list[str]:
        return self.request.fields.get("resources") or [self.request.fields["resource"]]

    @property
    def is_live(self) -> bool:
        return bool(self.tokens) and self.over_at == math.inf

    def lose(self, at: float) -> None:
        if self.is_live:
            self.over_at, self.is_lost = at, not self.ending

    def __str__(self) -> str:
        return f"step {self.step} ({', '.join(self.resources)})"


class Oracle:
    """The player records here what it does. A `check_*` method fails at once. The methods that return problems are repeated until none is left."""

    def __init__(self, testbed: Testbed, driver: Driver) -> None:
        self.testbed, self.driver = testbed, driver
        self.claims: list[Claim] = []
        # The requests other than acquires, with their steps.
        self.calls: list[tuple[int, Request]] = []
        self.pauses: list[Span] = []
        self.outages: list[Span] = []
        # When the rival has held each resource, by token.
        self.tenures: dict[int, tuple[str, Span]] = {}
        self.restored_at = self.rotated_at = math.inf
        self.close: Request | None = None

    def running_time(self, start: float, end: float) -> float:
        """The time between two instants in which the driver was not paused."""
        span = Span(start, min(end, time.monotonic()))
        return span.end - span.start - sum(max(span.overlap(pause), 0) for pause in self.pauses)

    def check_validity(self, claim: Claim, check: Request) -> None:
        """A lease that is over stays over. `Lease.check` also passes the remaining time to the rival, which looks for two holders."""
        remaining = claim.lease.check(check)
        if remaining is None:
            claim.lose(check.answered_at)
            return
        expect(check.sent_at < claim.over_at, f"STILL VALID: the lease of {claim} is over, but `check` reports {remaining} ms")
        if claim.notice_due_at < check.sent_at and claim.request.id not in self.driver.notices:
            expect(claim.lease.should_stop(), f"NOT REPORTED: the lease of {claim} has no stop notice, although it is due")
        # Half of the notice period, because the library may have read its clock a little before the driver.
        if remaining < claim.lease.ttl / 20:
            claim.notice_due_at = min(claim.notice_due_at, check.answered_at)

    def missing_reports(self, claim: Claim) -> list[tuple[str, float]]:
        """The events and log lines that the library owes for this claim, each with the instant since which it does."""
        reports = []
        if claim.lease and (claim.is_lost or not claim.ending):
            if claim.request.id not in self.driver.notices:
                reports.append(("stop notice", min(claim.notice_due_at, claim.over_at)))
            if not claim.lease.is_reported_lost():
                reports.append(("event of the loss", claim.over_at))
        return [(what, since) for what, since in reports if since <= time.monotonic()]

    def check_reports(self) -> None:
        """Each loss is reported, with or after a stop notice. A notice also comes at `max_hold`, at `close`, and shortly before the expiry."""
        for claim in self.claims:
            for what, since in self.missing_reports(claim):
                expect(self.running_time(since, math.inf) < SLACK, f"NOT REPORTED: the lease of {claim} has no {what}")

    def wrong_log_lines(self) -> list[str]:
        """Each stop notice and each loss has one line in the log."""
        problems = []
        for claim in self.claims:
            outcome = claim.ending and claim.ending.answer and claim.ending.answer.get("error", "confirmed")
            losses = [1] if claim.is_lost or outcome == "LOST" else [0] if outcome == "confirmed" else [0, 1]
            notices = [1] if self.driver.notices.get(claim.request.id) else [0, 1]
            for resource, token in claim.tokens.items():
                for kind, counts in (NOTICE, notices), (LOSS, losses):
                    if len(lines := log_lines(self.driver, kind, resource, token)) not in counts:
                        problems.append(f"WRONG LOG: the lease of {claim} must have {counts[-1]} lines with {kind!r}, but has {lines}")
        return problems

    def may_be_held(self, refused: Claim, resource: str) -> bool:
        """Whether rule 19 allows this refusal."""
        call = Span(refused.request.sent_at, refused.request.answered_at)
        # The rival also takes a lease for a moment if its attempt in the background arrives after the expiry.
        attempts = {token: (name, Span(at - SLACK, at + SLACK)) for name, token, at in self.testbed.rival.grants}
        if any(name == resource and call.overlap(span) >= 0 for name, span in (attempts | self.tenures).values()):
            return True
        own = [it for it in self.claims if it is not refused and resource in it.resources and it.request.sent_at < call.end]
        # Another acquire of the application may have its grant from the start.
        if any(call.start <= (it.over_at if it.tokens else it.request.answered_at) for it in own):
            return True
        last = max((it for it in own if it.tokens), key=lambda it: it.tokens[resource], default=None)
        has_asked_for_delay = last and not last.is_lost and {"lock_delay", "hold_at_least"} & last.request.fields.keys()
        return bool(has_asked_for_delay) and refused.request.answer["error"] != "HELD"

    def check_answers(self) -> None:
        """An acquire says "held" only as rule 19 allows, and each other error has a cause."""
        for claim in self.claims:
            request, error = claim.request, (claim.request.answer or {}).get("error")
            if error in HELD:
                is_true = any(self.may_be_held(claim, resource) for resource in claim.resources)
                expect(is_true, f"FALSELY HELD: no other client and no valid lease has blocked {claim}, but it got {request.answer}")
            if self.close and request.sent_at > self.close.answered_at and request.answer:
                expect(
                    error == "CLOSED" or claim.cancelled_at < request.answered_at and error, f"{claim} came after `close`, but got {request.answer}"
                )
            causes = {
                "CANCELLED": claim.cancelled_at < request.answered_at,
                "CLOSED": self.close and self.close.sent_at < request.answered_at,
            }
            if request.fields["wait"] != FOREVER:
                causes |= dict.fromkeys(HELD, True) | self.possible_faults(request)
            expect(not error or causes.get(error), f"WRONG ERROR: {claim} got {request.answer}")
        for step, request in self.calls:
            error = (request.answer or {}).get("error")
            causes = self.possible_faults(request) | {"LOST": "of" in request.fields, "CLOSED": self.close and request.fields["op"] == "list"}
            expect(not error or causes.get(error), f"WRONG ERROR: the `{request.fields['op']}` of step {step} got {request.answer}")

    def possible_faults(self, request: Request) -> dict[str, bool]:
        """Whether each of these errors can end a call with a deadline. The deadline can pass before the retry with a new bearer token."""
        call = Span(request.sent_at, request.answered_at)
        return {
            "UNAVAILABLE": True,
            "OTHER_CLUSTER": self.restored_at < call.end,
            "NOT_AUTHENTICATED": self.rotated_at < call.end and call.end - call.start >= TIMEOUT / 1000,
        }

    def check_deadlines(self) -> None:
        """A call ends within its wait and the request timeout. A cancellation and `close` end each wait."""
        limits = [(f"the `{request.fields['op']}` of step {step}", request, request.sent_at, TIMEOUT) for step, request in self.calls]
        for claim in self.claims:
            request, wait = claim.request, claim.request.fields["wait"]
            if wait != FOREVER:
                limits.append((f"the acquire of {claim}", request, request.sent_at, wait + TIMEOUT))
            limits.append((f"the cancelled acquire of {claim}", request, claim.cancelled_at, 0))
            if self.close:
                limits.append((f"after `close`, the acquire of {claim}", request, max(self.close.sent_at, request.sent_at), TIMEOUT))
        for what, request, since, limit in limits:
            took = self.running_time(since, request.answered_at)
            expect(took < limit / 1000 + SLACK, f"MISSED DEADLINE: {what} must end within {limit} ms, but has taken {took:.1f} s")

    def may_have_dropped_cancels(self) -> bool:
        """Whether a closed client may have given up, because the cluster was slow or unreachable."""
        if not self.close:
            return False
        calls = [request for _, request in self.calls if request.answered_at > self.close.sent_at]
        is_slow = any(request.answered_at - request.sent_at > 0.9 * TIMEOUT / 1000 for request in calls)
        return is_slow or any(outage.end > self.close.sent_at for outage in self.outages)

    def waiters(self) -> Counter[str]:
        return Counter(resource for claim in self.claims if not claim.request.answer for resource in claim.resources)

    def missing_claims(self) -> list[str]:
        """Each waiter of the application is in the cluster's queue."""
        queues = {resource: (self.testbed.cluster.count(resource, "queueLength"), count) for resource, count in self.waiters().items()}
        return [f"NO CLAIM: {name!r} has {queued} queued claims for {count} waiters" for name, (queued, count) in queues.items() if queued < count]

    def claims_left_behind(self) -> list[str]:
        """The cluster has no other claims than the live leases and the waiters of the application."""
        waiters, problems = self.waiters(), []
        for state in self.testbed.cluster.call("List", pageSize=1000).get("resources", []):
            resource, queued = state["resource"], int(state.get("queueLength", 0))
            token = int(state["lease"]["token"]) if state.get("lease", {}).get("holder", RIVAL) != RIVAL else 0
            owner = next((claim for claim in self.claims if claim.tokens.get(resource) == token), None)
            is_confirmed = owner and owner.ending and owner.ending.answer and "error" not in owner.ending.answer
            if self.may_have_dropped_cancels() and not is_confirmed:
                continue
            if token and not (owner and owner.is_live):
                problems.append(f"CLAIM LEFT BEHIND: {resource!r} has token {token}, from {owner or 'an acquire that has not returned it'}")
            if queued > waiters[resource]:
                problems.append(f"CLAIM LEFT BEHIND: {resource!r} has {queued} queued claims for {waiters[resource]} waiters")
        return problems
