"""Plays the steps of a generated sequence against a driver. Each fault's step proves that the fault has had an effect."""

import itertools
import math
import signal
import time
from collections.abc import Callable
from typing import Any

from cluster import BEARER_TOKEN, WAIT_TIMEOUT, replace_file
from driver import FOREVER, Lease, Request
from oracle import HELD, TIMEOUT, Claim, Oracle, Span
from relay import REQUESTS, RESPONSES
from scenarios import Scenario
from steps import LONG_TTL, SHORT_TTL, Generator, Step
from testbed import REFUSALS, Testbed
from testkit import Failure

# Seconds for which a step waits for its response before the next step begins, and between two checks of a lease.
STEP_TIME, POLL_INTERVAL = 0.1, 0.15
# Seconds to wait for progress. This is long, because on a busy machine many attempts miss the short request timeout.
PROGRESS_TIMEOUT = 90


def sequence(seed: int) -> Scenario:
    generator = Generator(seed)

    def generated_sequence(testbed: Testbed) -> dict[str, int]:
        return Player(testbed).play(generator.generate())

    return Scenario(f"seed {seed}", generated_sequence, False, {"size": generator.nodes, "is_secure": generator.is_secure})


class Player:
    """It has one thread, so no check can overlap with a suspension. The public methods below `play` are the steps."""

    def __init__(self, testbed: Testbed) -> None:
        self.testbed, self.cluster, self.bearer_file = testbed, testbed.cluster, testbed.directory / "token"
        self.bearer_file.write_text(BEARER_TOKEN)
        credentials = {"CA": self.cluster.certs / "ca.pem", "BEARER_FILE": self.bearer_file} if self.cluster.tls else {}
        self.driver = testbed.start_driver(timeout=TIMEOUT, **credentials)
        self.oracle = Oracle(testbed, self.driver)
        self.step, self.polled_at, self.suspended_at, self.faults = 0, 0.0, 0.0, 0
        # All tokens of a cluster that was lost are below this one.
        self.first_token = 0
        self.rival_leases: dict[str, dict] = {}
        self.fresh_names = (f"service/fresh-{number}" for number in itertools.count())

    def play(self, steps: list[Step]) -> dict[str, int]:
        """Returns the figures. A failure lists the steps up to the failing one, with their times and responses."""
        began, times = time.monotonic(), []
        try:
            for self.step, step in enumerate(steps):
                times.append(time.monotonic() - began)
                getattr(self, step.name)(**step.arguments)
                self._observe()
            self._wait_for_none(self.oracle.wrong_log_lines)
            self.driver.exit()
            self._wait_for_none(self.oracle.wrong_log_lines, timeout=0)
        except Failure as failure:
            lines = (f"{number:3} {at:5.2f} s  {steps[number]}{self._outcomes(number, began)}" for number, at in enumerate(times))
            raise Failure("\n".join([f"in step {self.step}: {failure}", *lines])) from None
        claims = self.oracle.claims
        refusals = sum(claim.request.answer.get("error") in HELD for claim in claims)
        return {"sequences": 1, "faults": self.faults, "losses": sum(claim.is_lost for claim in claims), "refusals": refusals}

    def _outcomes(self, step: int, began: float) -> str:
        def describe(request: Request) -> str:
            answer = request.answer or {"error": "no response"}
            at = f" at {request.answered_at - began:.2f} s" if request.answer else ""
            return f"{answer.get('error') or answer.get('token') or answer.get('tokens') or 'done'}{at}"

        outcomes = [describe(request) for number, request in self.oracle.calls if number == step][-3:]
        for claim in [claim for claim in self.oracle.claims if claim.step == step][-3:]:
            outcomes.append(describe(claim.request) + (f", lost by {claim.over_at - began:.2f} s" if claim.is_lost else ""))
        return f"  -> {'; '.join(outcomes)}" if outcomes else ""

    def _observe(self) -> None:
        """Takes in the driver's responses and events, checks the polled leases, and asks the oracle."""
        oracle = self.oracle
        # One snapshot, so that the oracle judges no response before it knows the grants that came earlier.
        with self.driver.receiving:
            for claim in oracle.claims:
                if claim.request.answer and not claim.tokens and "error" not in claim.request.answer:
                    self._adopt(claim)
                if claim.lease and claim.lease.is_reported_lost():
                    claim.lose(self.driver.lost_at[claim.request.id])
                if claim.lease and oracle.close:
                    claim.notice_due_at = min(claim.notice_due_at, oracle.close.answered_at)
            oracle.check_answers()
        if time.monotonic() > self.polled_at + POLL_INTERVAL:
            self._finish_checks(self._start_checks())
        oracle.check_reports()
        oracle.check_deadlines()

    def _adopt(self, claim: Claim) -> None:
        request = claim.request
        tokens = request.answer.get("tokens") or [request.answer["token"]]
        claim.tokens = dict(zip(sorted(claim.resources), map(int, tokens), strict=True))
        if "token" not in request.answer:
            return
        claim.lease = Lease(request)
        claim.notice_due_at = request.answered_at + request.fields.get("max_hold", math.inf) / 1000
        # Only the library's clock has moved, and a restore has no grace period. So these leases promise nothing.
        if request.sent_at < self.suspended_at:
            claim.lease.promised = 0
        if claim.lease.token < self.first_token:
            claim.lease.ended_at = 0
        self.testbed.leases.append(claim.lease)

    def _start_checks(self) -> list[tuple[Claim, Request]]:
        """A lost lease is checked for one more ttl, because a late response must not revive it."""
        self.polled_at = time.monotonic()
        claims = [it for it in self.oracle.claims if it.lease and it.is_polled and self.polled_at < it.over_at + SHORT_TTL / 1000]
        return [(claim, claim.lease.send("check")) for claim in claims]

    def _finish_checks(self, checks: list[tuple[Claim, Request]]) -> None:
        for claim, check in checks:
            self.oracle.check_validity(claim, check)

    def _wait_for_none(self, problems: Callable[[], list[str]], timeout: float = WAIT_TIMEOUT, pause: float = 0.05) -> None:
        """Observes the driver until there is no problem. Fails with the problems that remain after the timeout."""
        deadline = time.monotonic() + timeout
        while found := problems():
            if time.monotonic() >= deadline:
                raise Failure("\n".join(found))
            time.sleep(pause)
            self._observe()

    def _wait(self, condition: Callable[[], Any], description: str) -> None:
        self._wait_for_none(lambda: [] if condition() else [f"waited {PROGRESS_TIMEOUT} s for {description}"], PROGRESS_TIMEOUT)

    def _wait_for_reports(self, *claims: Claim) -> None:
        self._wait(lambda: not any(self.oracle.missing_reports(claim) for claim in claims), "the events of a lease")

    def _call(self, request: Request) -> Request:
        self.oracle.calls.append((self.step, request))
        return request

    def _claim(self, op: str, is_polled: bool = False, **fields: Any) -> Claim:
        self.oracle.claims.append(claim := Claim(self.step, self.driver.send(op, **fields), is_polled))
        claim.request.is_over.wait(STEP_TIME)
        return claim

    def _claim_of(self, step: int) -> Claim:
        return [claim for claim in self.oracle.claims if claim.step == step][-1]

    def _live(self) -> list[Claim]:
        return [claim for claim in self.oracle.claims if claim.is_live]

    def _has_call_with_deadline(self) -> bool:
        acquires = [claim.request for claim in self.oracle.claims if claim.request.fields["wait"] != FOREVER or claim.cancelled_at < math.inf]
        return not all(request.answer for request in acquires + [request for _, request in self.oracle.calls])

    def _prove_by_traffic(self, counter: str) -> None:
        """Calls `list` until this counter of the relays has grown."""
        count, probes = lambda: sum(getattr(relay, counter) for relay in self.cluster.relays), []
        before = count()

        def has_grown() -> bool:
            if not probes or probes[-1].answer:
                probes.append(self._call(self.driver.send("list", prefix="service/")))
            return count() > before

        self._wait(has_grown, f"a {counter} message in a relay")
        self.oracle.outages.append(Span(probes[0].sent_at))
        self.faults += 1

    def _lose(self, claims: list[Claim], duration: int) -> None:
        """The library's clock has just advanced by this duration, without a renewal of these claims."""
        for claim in claims:
            if claim.request.fields["ttl"] <= duration:
                claim.lose(time.monotonic())

    def obtain(self, **options: Any) -> None:
        """Acquires a new resource. This shows that the client has recovered from the earlier faults."""
        claims: list[Claim] = []

        def is_granted() -> bool:
            if not claims or "error" in (claims[-1].request.answer or {}):
                claims.append(self._claim("acquire", resource=next(self.fresh_names), wait=0, **options))
                self._observe()
            return bool(claims[-1].tokens)

        self._wait(is_granted, "a grant without a fault")

    def acquire(self, **fields: Any) -> None:
        self._claim("acquire", **fields)

    def acquire_all(self, **fields: Any) -> None:
        self._claim("acquire_all", **fields)

    def retry(self, of: int) -> None:
        self.acquire(resource=self._claim_of(of).resources[0], ttl=LONG_TTL, wait=0)

    def cancel(self, of: int) -> None:
        claim = self._claim_of(of)
        claim.cancelled_at = min(claim.cancelled_at, time.monotonic())
        self.driver.send("cancel", of=claim.request.id).succeeds()

    def end(self, of: int, how: str) -> None:
        """Releases or abandons the lease, even a lost one. Cancels the acquire if it has not returned."""
        claim = self._claim_of(of)
        if claim.lease:
            self._end_lease(claim, how).is_over.wait(STEP_TIME)
        else:
            self.cancel(of)

    def _end_lease(self, claim: Claim, how: str) -> Request:
        self._wait_for_reports(claim)
        request = self._call(claim.lease.send(how))
        claim.ending = claim.ending or request
        # A driver may start its requests in any order, so the next step must wait until this one has had its effect.
        while claim.over_at == math.inf:
            if request.answer:
                claim.over_at = request.answered_at
            self.oracle.check_validity(claim, claim.lease.send("check"))
            self.oracle.check_deadlines()
            request.is_over.wait(0.01)
        return request

    def end_all(self, how: str) -> None:
        self._wait(lambda: all(claim.request.answer for claim in self.oracle.claims), "the end of all acquires")
        self._observe()
        for claim in self._live():
            if claim.lease:
                self._end_lease(claim, how)

    def close(self) -> None:
        self.oracle.close = self._call(self.driver.send("close"))
        self.oracle.close.is_over.wait(STEP_TIME)

    def audit(self) -> None:
        """Waits until the client is idle, and the cluster has only the claims that the application knows."""
        self._wait(lambda: not self._has_call_with_deadline(), "the end of the calls")
        self._observe()
        self._wait_for_reports(*self.oracle.claims)
        self._wait_for_none(self.oracle.missing_claims, PROGRESS_TIMEOUT, pause=0.1)
        self._wait_for_none(self.oracle.claims_left_behind, pause=0.1)

    def rival_takes(self, resource: str) -> None:
        start = time.monotonic()
        if lease := self.testbed.rival.acquire(resource, 0, REFUSALS):
            self.rival_leases[resource] = lease
            self.oracle.tenures[int(lease["token"])] = resource, Span(start)

    def rival_releases(self, resource: str) -> None:
        if lease := self.rival_leases.pop(resource, None):
            self.cluster.release(lease)
            self.oracle.tenures[int(lease["token"])][1].end = time.monotonic()

    def hold(self, kinds: list[str]) -> None:
        self.testbed.hold(*kinds)
        self._prove_by_traffic("withheld")

    def delay(self, duration: int) -> None:
        self.testbed.delay_responses(duration)
        self._prove_by_traffic("delayed")

    def outlast(self) -> None:
        """Holds all traffic, until the short leases have expired and all deadlines have passed."""
        self.testbed.hold(REQUESTS, RESPONSES)
        claims, expiry = self._live(), time.monotonic() + SHORT_TTL / 1000 + STEP_TIME
        self._wait(lambda: time.monotonic() > expiry, "the expiry")
        self._lose(claims, SHORT_TTL)
        self._wait(lambda: not self._has_call_with_deadline(), "the end of the calls")
        self._wait_for_reports(*claims)

    def heal(self, resets: bool) -> None:
        self.testbed.delay_responses(0)
        self.testbed.reset() if resets else self.testbed.resume()
        self.oracle.outages[-1].end = time.monotonic()

    def pause(self, duration: int, frees: str) -> None:
        """The rival releases the resource `frees`, so a paused waiter can get a grant. The first requests after the pause are checks."""
        claims, span = self._live(), Span(time.monotonic())
        self.oracle.pauses.append(span)
        self.driver.pause()
        self.rival_releases(frees)
        time.sleep(duration / 1000)
        self._lose(claims, duration)
        checks = self._start_checks()
        self.driver.signal(signal.SIGCONT)
        span.end = time.monotonic()
        self._finish_checks(checks)
        self.faults += 1

    def suspend(self, duration: int) -> None:
        claims = self._live()
        self.driver.suspend(duration)
        self.suspended_at = time.monotonic()
        self._lose(claims, duration)
        for claim in claims:
            if claim.request.fields.get("max_hold", math.inf) <= duration:
                claim.notice_due_at = min(claim.notice_due_at, self.suspended_at)
        self._finish_checks(self._start_checks())
        self._wait_for_reports(*claims)
        self.faults += any(claim.is_lost for claim in claims)

    def rotate(self) -> None:
        """Follows the manual: the servers list the new bearer token before the client has it."""
        old, new = self.bearer_file.read_text(), f"the-token-of-step-{self.step}"
        self.oracle.rotated_at = time.monotonic()
        self.cluster.accept_bearers(old, new)
        replace_file(self.bearer_file, new)
        self.cluster.accept_bearers(new, refusing=old)
        self.faults += 1

    def restore(self) -> None:
        self.oracle.restored_at = time.monotonic()
        for lease in self.testbed.leases:
            lease.expect_end()
        self.cluster.restore(self.testbed.stack)
        self.first_token = int(self.cluster.call("List")["nextFencingToken"])
        for resource in list(self.rival_leases):
            self.rival_releases(resource)
        self.faults += 1

    def leave_lost_cluster(self, by: str) -> None:
        """Ends the leases of the lost cluster, until the client gets a grant from the restored one."""

        def has_switched() -> bool:
            for claim in self._live():
                if claim.is_live and min(claim.tokens.values()) < self.first_token:
                    self._end_lease(claim, "release") if claim.lease and by == "release" else self.suspend(LONG_TTL)
            probe = self._claim("acquire", resource=next(self.fresh_names), ttl=LONG_TTL, wait=0)
            self._wait(lambda: probe.request.answer, "the end of a try-lock")
            self._observe()
            return bool(probe.tokens) and probe.lease.token >= self.first_token

        self._wait(has_switched, "a grant from the restored cluster")
