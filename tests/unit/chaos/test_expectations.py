"""The checker of a scenario's `[expect]` section."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from chaos import scenarios
from chaos.history import Event, History, NodeChanged, Sent
from chaos.live.expectations import ExpectationsMet
from chaos.live.run import Run
from chaos.live.scenario import Expect, Span
from tests.support.env import test_env as make_env
from tests.support.simulator import verdict_of

ELECTED = NodeChanged(2.0, "n1", "leader", "n1 leader elected, term 2")
EVENTS: tuple[Event, ...] = (
    Sent(1.0, "ann", 1, "done", 0, 0),
    ELECTED,
    Sent(3.5, "ann", 2, "unknown"),
    Sent(4.0, "ann", 3, "done", 0, 1, attempts=2),
)


@pytest.mark.parametrize(
    ("expect", "outcome", "says"),
    [
        (
            Expect(min_acknowledged=2),
            "valid",
            "1 leader was elected, 1 send failed, and the longest gap between acknowledgements was 3.00 s",
        ),
        (Expect(min_acknowledged=3), "unknown", "2 messages were acknowledged, and the scenario requires 3"),
        (
            Expect(min_acknowledged=2, min_leader_changes=2),
            "unknown",
            "1 leader was elected, and the scenario requires",
        ),
        (Expect(min_acknowledged=2, max_leader_changes=0), "broken", "1 leader was elected, and the scenario allows"),
        (Expect(min_acknowledged=2, max_failed=0), "broken", "1 send failed, and the scenario allows 0"),
        (Expect(max_retried=0), "broken", "1 of the sends needed a retry, and the scenario allows 0"),
        (Expect(min_acknowledged=2, max_retried=1), "valid", "1 send failed"),
        (Expect(outage_max=Span(2.5)), "broken", "nothing was acknowledged for 3.0 s, and the scenario allows 2.5 s"),
    ],
)
def test_a_scenarios_expectations_decide_the_verdict(expect: Expect, outcome: str, says: str) -> None:
    verdict = verdict_of(ExpectationsMet(expect), *EVENTS)
    assert verdict.outcome == outcome and says in verdict.sentence


@pytest.mark.parametrize(
    ("is_java", "outage_s", "outcome"), [(False, 7, "broken"), (True, 33, "valid"), (True, 37, "broken")]
)
async def test_a_stock_client_may_need_one_route_poll_longer(is_java: bool, outage_s: float, outcome: str) -> None:
    env = make_env()
    cluster: Any = SimpleNamespace(
        env=env, brokers=lambda: ["n0", "n1", "n2"], leader=lambda: "n0", connect=None, access_point=lambda: None
    )
    cluster.prefix = "chaos-"
    scenario = replace(scenarios.load("leader-kill"), expect=Expect(min_acknowledged=2, outage_max=Span(6)))
    run = Run(cluster, scenario, 1, History(env.clock.monotonic), nullcontext if is_java else None)
    run._start_workloads(cast(Any, SimpleNamespace(start_soon=lambda _task: None)), ())
    checker = run._checkers[-1]
    checker.feed(Sent(1.0, "ann", 1, "done", 0, 0))
    checker.feed(Sent(1.0 + outage_s, "ann", 2, "done", 0, 1))
    assert checker.finish().outcome == outcome


async def test_checkers_of_one_group_name_it() -> None:
    env = make_env()
    cluster: Any = SimpleNamespace(
        env=env, brokers=lambda: ["n0"], leader=lambda: "n0", connect=None, access_point=lambda: None, prefix="chaos-"
    )
    run = Run(cluster, scenarios.load("pop-failover"), 1, History(env.clock.monotonic))
    run._start_workloads(cast(Any, SimpleNamespace(start_soon=lambda _task: None)), ())
    verdicts = run._conclude((), None, (), 1.0).verdicts
    groups = [each.sentence.partition(":")[0] for each in verdicts if each.checker == "pop-delivery"]
    assert groups == ["group chaos-packers", "group chaos-loaders"]
