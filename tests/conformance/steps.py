"""Generates the steps of a sequence from a seed. The steps do not depend on what the library does. Durations are in milliseconds."""

import random
from collections.abc import Callable
from typing import Any, NamedTuple

from driver import FOREVER, HOUR
from relay import REQUESTS, RESPONSES

# The ttl of the leases that an outage or a pause outlasts. No sequence requires that a lease stays held.
SHORT_TTL = 2_000
# The ttl of the leases that only a suspension ends. All suspensions together are shorter than a lock-delay of an hour, because they
# do not move the cluster's clock, and a library may forget a lock-delay that must have passed.
LONG_TTL = 300_000


class Step(NamedTuple):
    """A call of the method `name` of `sequence.Player`. The argument `of` is the number of an earlier step."""

    name: str
    arguments: dict[str, Any]

    def __str__(self) -> str:
        return " ".join([self.name, *(f"{name}={value}" for name, value in self.arguments.items())])


class Generator:
    """A sequence is a series of episodes. Each has some calls before, during and after a fault, on a few resources."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        # Only each second sequence has TLS and a bearer token, because the handshakes need much CPU time.
        self.is_secure, self.nodes = seed % 2 == 1, 3 if seed % 5 == 0 else 1
        self.steps: list[Step] = []
        self.resources = ["service/0"]
        # The steps with an acquire that no later step has ended.
        self.open: list[int] = []

    def generate(self) -> list[Step]:
        """Each kind of fault occurs once. A fault of the network may overlap with one of the others."""
        others = [self.pause, self.suspension, self.restore, *[self.rotation] * self.is_secure]
        self.random.shuffle(others)
        episodes = [(fault, others.pop() if self.chance(0.5) else None) for fault in (self.long_outage, self.short_outage, self.late_answers)]
        episodes += [(None, other) for other in others]
        self.random.shuffle(episodes)
        for network, other in episodes:
            self.episode(network, other)
        self.closing()
        return self.steps

    def add(self, name: str, **arguments: Any) -> int:
        self.steps.append(Step(name, arguments))
        return len(self.steps) - 1

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def begin_episode(self) -> list[int]:
        """Chooses new resources, because a lock-delay lasts for the rest of the sequence. Returns the steps of two leases for the fault to hit."""
        self.resources = [self.random.choice(self.resources), *(f"service/{len(self.steps)}{letter}" for letter in "ab")]
        witnesses = [self.add("obtain", ttl=ttl, **self.options(can_wait=False)) for ttl in (LONG_TTL, SHORT_TTL)]
        self.open += witnesses
        self.calls(2, 4)
        return witnesses

    def episode(self, network: Callable | None, other: Callable | None) -> None:
        witnesses = self.begin_episode()
        if other == self.suspension:
            # No step ends this lease, so its loss proves the suspension.
            witnesses.append(self.add("obtain", ttl=LONG_TTL, is_polled=self.chance(0.5), lock_delay=HOUR))

        def during() -> None:
            self.calls(2, 4)
            if other:
                other()
                self.calls(1, 2)

        network(during) if network else during()
        if other == self.restore:
            self.add("leave_lost_cluster", by=self.random.choice(["release", "suspension"]))
        # The application tries again: first while Cancels may be pending, and then while only lock-delays remain.
        for resource in self.resources:
            self.open.append(self.add("acquire", resource=resource, ttl=LONG_TTL, wait=0))
        self.calls(1, 3)
        self.add("audit")
        for step in witnesses:
            self.open.append(self.add("retry", of=step))

    def closing(self) -> None:
        self.begin_episode()
        self.add("rival_takes", resource=self.resources[-1])
        self.add("acquire", resource=self.resources[-1], ttl=LONG_TTL, wait=FOREVER)

        def during() -> None:
            self.calls(0, 2)
            self.add("close")
            self.calls(2, 4)

        self.short_outage(during) if self.chance(0.4) else during()
        if self.chance(0.3):
            self.suspension()
        self.add("end_all", how=self.random.choice(["release", "abandon"]))
        self.add("audit")

    def options(self, can_wait: bool) -> dict[str, Any]:
        options: dict[str, Any] = {"is_polled": self.chance(0.6)}
        if self.chance(0.6):
            options["hold_at_least" if not can_wait and self.chance(0.4) else "lock_delay"] = HOUR
        if self.chance(0.25):
            options["max_hold"] = self.random.choice([300, 300, LONG_TTL // 4])
        return options

    def calls(self, least: int, most: int) -> None:
        for _ in range(self.random.randint(least, most)):
            [kind] = self.random.choices(["try", "wait", "set", "end", "cancel", "rival"], [5, 4, 1, 5, 1, 3])
            resource, ttl = self.random.choice(self.resources), self.random.choice([SHORT_TTL, LONG_TTL])
            if kind == "set":
                delay = {"lock_delay": HOUR} if self.chance(0.5) else {}
                self.add("acquire_all", resources=self.random.sample(self.resources, 2), ttl=ttl, wait=self.random.choice([0, 500]), **delay)
            elif kind == "rival":
                self.add(self.random.choice(["rival_takes", "rival_takes", "rival_releases"]), resource=resource)
            elif kind == "end" and self.open:
                step = self.random.choice(self.open[-4:])
                self.open.remove(step)
                self.add("end", of=step, how=self.random.choice(["release", "release", "abandon"]))
            else:
                wait = self.random.choice([300, 1_000, FOREVER, FOREVER]) if kind == "wait" or kind == "cancel" and self.chance(0.5) else 0
                self.open.append(self.add("acquire", resource=resource, ttl=ttl, wait=wait, **self.options(can_wait=bool(wait))))
                if kind == "cancel":
                    self.add("cancel", of=self.open[-1])

    def long_outage(self, during: Callable) -> None:
        """At first, the cluster may still grant claims. Then they expire, and so do the deadlines."""
        self.add("hold", kinds=self.random.choice([[RESPONSES], [RESPONSES], [REQUESTS]]))
        during()
        self.add("outlast")
        self.add("heal", resets=self.chance(0.5))

    def short_outage(self, during: Callable) -> None:
        self.add("hold", kinds=self.random.choice([[REQUESTS], [RESPONSES], [REQUESTS, RESPONSES]]))
        during()
        self.add("heal", resets=self.chance(0.7))

    def late_answers(self, during: Callable) -> None:
        self.add("delay", duration=self.random.choice([200, 700, 1_500]))
        during()
        self.add("heal", resets=False)

    def pause(self) -> None:
        self.add("pause", duration=self.random.choice([SHORT_TTL // 2, SHORT_TTL + 200]), frees=self.random.choice(self.resources))

    def suspension(self) -> None:
        if self.chance(0.5):
            self.add("suspend", duration=LONG_TTL * self.random.choice([30, 85, 95]) // 100)
            self.calls(0, 2)
        self.add("suspend", duration=LONG_TTL)

    def rotation(self) -> None:
        self.add("rotate")

    def restore(self) -> None:
        self.add("restore")
