"""An exhaustive search of the consumer's delivery core, and the faults that it must find."""

from types import SimpleNamespace

import pytest

from chaos.selftest.injection import reword
from quorate._consume.assigned_queue import AssignedQueue, OpenWindow
from quorate._consume.core import Dispatcher, MessageSource, Ticket
from quorate._consume.pop import PopBatch
from quorate.remoting.windows import Window
from tests.support.client.core_search import MODES, PullWorld, search


@pytest.mark.parametrize("mode", MODES)
def test_every_interleaving_with_one_disturbance_keeps_the_invariants(mode):
    assert search(MODES[mode], "aa", 1) > 50


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("keys", "disturbances"), [("aa", 2), ("aba", 1)])
def test_every_interleaving_with_two_disturbances_or_three_messages_keeps_the_invariants(mode, keys, disturbances):
    assert search(MODES[mode], keys, disturbances) > 100


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_every_interleaving_of_two_keys_with_two_disturbances_keeps_the_invariants():
    assert search(MODES["by key"], "ab", 2) > 10_000


FAULTS = {
    "a refusal is not final": ("handler by key", "skips", Ticket, "refuse", "is_refused = True", "is_refused = False"),
    "a batch starts after its lock": (
        "orderly in batches", "without permission", Ticket, "claim", " or not source.may_start(self.raw, now)", "",
    ),
    "a retry shares its batch": (
        "by key in batches", "not alone", MessageSource, "reserve_behind",
        "last.raw.reconsume_times or waiting[0].reconsume_times", "False",
    ),
    "a busy lane goes on": ("orderly", "skips", Dispatcher, "_is_free", "self.is_ordered and", "False and"),
    "traffic delays a hand-over": ("by key", "traffic", AssignedQueue, "fetched", "self.is_draining", "False"),
    "commits overlap": ("by key", "overlap", AssignedQueue, "next_request", "self._request is not None or ", ""),
    "a queue moves during a call": (
        "handler by key", "during a call", AssignedQueue, "unassign", "self.void()", "self.is_exclusive = False",
    ),
    "a lock is renewed unchecked": (
        "by key", "without permission", AssignedQueue, "renewed", "self.suspend()", "self.offer()",
    ),
    "an ordered pop starts after its lease": (
        "orderly pop in batches", "without permission", PopBatch, "may_start", "self._member.held_until(lease)", "9",
    ),
}  # fmt: skip


@pytest.mark.parametrize("fault", FAULTS)
def test_the_search_finds_a_fault(monkeypatch, fault):
    mode, expected, owner, name, *change = FAULTS[fault]
    reword(monkeypatch, owner, name, change)
    with pytest.raises(AssertionError, match=expected):
        search(MODES[mode], "aa", 1)


def test_a_running_message_is_kept_if_an_earlier_one_expires_during_a_pause_of_the_group():
    dispatcher = Dispatcher(int, lambda *_: None, is_ordered=True)
    queue = AssignedQueue(dispatcher, None, 0, None, by_key=True)
    queue.next_request(0.0, is_commit_due=False)
    queue.opened(OpenWindow(Window(0), "writer"), 0.0)
    fields = {"body": b"", "properties": {}, "reconsume_times": 0}
    queue.fetched([SimpleNamespace(queue_offset=at, keys=key, **fields) for at, key in enumerate("ab")], 2)
    first, second = dispatcher.reserve(0.0), dispatcher.reserve(0.0)
    assert first.claim(0.0) and second.claim(0.0)
    queue.retry(first, 300.0)
    queue.rewind()
    queue.jump(1)  # the next pull finds that offset 0 has expired
    queue.retry(second, 1.0)
    assert queue.next_request(0.0, is_commit_due=True).offset == 1


def test_a_cancelled_message_stays_ahead_if_tickets_are_voided_before_it_is_given_back():
    world = PullWorld(MODES["handler by key"], "aa", 2)
    world.fetch()
    world.reserve_many()
    world.start(0)
    world.cancel(0)
    world.source.void()
    assert world.dispatcher.reserve(world.now).raw.queue_offset == 0
