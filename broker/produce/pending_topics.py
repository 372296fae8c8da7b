"""Parks sends while their topic is being created or changed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from broker.produce.request import IncomingSend, RestartSend, SendRequest
from broker.service import NOT_LEADER, Done, ErrorCode, Failure, failure_before_logging
from broker.shares import Shares, text_bytes, user_of
from broker.state.groups import retry_topic_config
from broker.state.topics import open_queues
from quorate.access.control import Principal
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.time_slices import SOFT_LIMIT_S

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

CheckWidth = Callable[[Principal | None, str, int], Failure | None]
"""Checks that a principal may give a topic this many queues."""
SEND_BYTES: Final = 1_024
"""The estimated memory that a waiting send uses in addition to its body and properties."""
RELEASED_SENDS: Final = 1_024
RELEASED_BYTES: Final = 4 * 1024 * 1024
"""Maximum bytes of waiting sends to append at once, so that neither the event loop nor the log is overloaded."""
USER_BYTES: Final = 64 * 1024
"""Beyond this, a user's one-way sends wait before they are parked, because a transfer cannot wait for many."""


def size_of(send: IncomingSend) -> int:
    request = send.request
    names = text_bytes(request.producer_group) + text_bytes(request.template)
    return len(request.body) + len(request.properties) + names + SEND_BYTES


class ParkedSends:
    """Parks sends, in order of arrival, while their topic is being created or changed.

    Once the topic is ready, each parked send is passed to the `send` callback.
    """

    def __init__(self, state: BrokerState, send: RestartSend, check_width: CheckWidth | None) -> None:
        self._check_width = check_width
        self._state = state
        self._config = state.config
        self._send = send
        self._parked: dict[str, deque[tuple[IncomingSend, str]]] = {}
        self._count = Shares()
        self._bytes = Shares()
        self._released: str | None = None
        """The topic whose waiting sends are being appended right now."""

    def __contains__(self, topic: str) -> bool:
        return topic in self._parked

    def is_full(self, user: str) -> bool:
        return bool(user) and self._bytes.by_user.get(user, 0) >= USER_BYTES

    def park(self, send: IncomingSend) -> bool:
        """Make the send wait if its topic is missing or being changed, or if earlier sends to the topic are waiting.

        Return False if the caller may process the send now. Return True if the send now waits or was rejected.
        """
        state = self._state
        request = send.request
        name = request.topic
        if name == self._released:
            return False
        parked = self._parked.get(name)
        if parked is None and self._is_settled(name):
            return False
        config: TopicConfig | None = None
        if parked is None and state.topics.get_pending(name) is None:
            config = self._created_by_send(request)
            if config is None:
                message = f"topic[{name}] not exist, apply first please!\nCreate it, or allow automatic creation."
                send.done(Failure(ErrorCode.TOPIC_NOT_FOUND, message))
                return True
            if self._check_width and (denied := self._check_width(send.caller.principal, name, open_queues(config))):
                send.done(denied)
                return True
        nbytes, user = size_of(send), user_of(send.caller.principal)
        if (rejection := self._admit(user, name, nbytes)) is not None:
            send.done(rejection)
            return True
        if parked is not None:
            parked.append((send, user))
            return True
        self._parked[name] = deque([(send, user)])
        ready = partial(self._release_in_turn, name, state.env.clock.monotonic())
        if config is not None:
            state.proposer.ensure_topic(config, ready)
        else:
            state.proposer.after_in_flight(state.raft.before_transfer(ready))
        return True

    def park_copy(
        self, user: str, config: TopicConfig, nbytes: int, retry: Callable[[], None], fail: Callable[[Failure], None]
    ) -> bool:
        """Like `park`, for a retry or dead letter that keeps `nbytes` while its topic is created from `config`."""
        if self._is_settled(config.topic_name):
            return False

        def resume(failure: Failure | None) -> None:
            self._leave(user, nbytes)
            if failure is None:
                retry()
            else:
                fail(failure_before_logging(failure))

        if (rejection := self._admit(user, config.topic_name, nbytes)) is not None:
            fail(rejection)
        else:
            self._state.proposer.ensure_topic(config, partial(self._in_turn, user, resume, may_reject=True))
        return True

    def _admit(self, user: str, name: str, nbytes: int) -> Failure | None:
        has_place = self._count.room(user, self._config.max_parked_sends)
        if not has_place or nbytes > self._bytes.room(user, self._config.max_parked_bytes):
            return Failure(ErrorCode.OVERLOADED, f"[REJECTREQUEST]too many sends wait for topic[{name}]")
        self._count.add(user, 1)
        self._bytes.add(user, nbytes)
        return None

    def _leave(self, user: str, nbytes: int) -> None:
        self._count.add(user, -1)
        self._bytes.add(user, -nbytes)

    def _is_settled(self, name: str) -> bool:
        topics = self._state.topics
        return topics.get(name) is not None and not topics.is_pending(name)

    def _created_by_send(self, request: SendRequest) -> TopicConfig | None:
        """Return the configuration for the topic that `request` would auto-create, or None if that is not allowed."""
        name, unit_mode = request.topic, request.unit_mode
        config = self._state.topics.from_template(name, request.template, request.template_queues, unit_mode=unit_mode)
        if config is None and name.startswith(RETRY_TOPIC_PREFIX):
            group_name = name.removeprefix(RETRY_TOPIC_PREFIX)
            group = self._state.groups.find(group_name) or SubscriptionGroupConfig(group_name=group_name)
            config = retry_topic_config(group, unit_mode=unit_mode)
        return config

    def _release_in_turn(self, name: str, since_s: float, failure: Failure | None) -> None:
        """Parking is cheap, so a user can have sends for many topics become ready at once."""
        self._in_turn(self._parked[name][0][1], partial(self._release, name, since_s), failure)

    def _in_turn(self, user: str, then: Done, failure: Failure | None, *, may_reject: bool = False) -> None:
        state, term = self._state, self._state.term

        def release(busy: Failure | None) -> None:
            is_deposed = not state.is_ready_leader or state.term != term
            then(NOT_LEADER if is_deposed else busy if may_reject else None)

        if user and failure is None:
            state.turns.take(Principal(user, ""), state.raft.before_transfer(release))
        else:
            then(failure)

    def _release(self, name: str, since_s: float, failure: Failure | None) -> None:
        """Process the sends that are waiting for topic `name`, or fail them all if `failure` is set.

        The sends are processed in batches, each after the previous batch has committed. `since_s` is the monotonic time
        at which they began to wait.
        """
        state = self._state
        parked = self._parked[name]
        if failure is not None or not self._is_settled(name):
            del self._parked[name]
            while parked:
                for send in self._take(parked):
                    if failure is None:
                        self._send(send)  # the topic changes again, or was deleted
                    else:
                        send.done(failure_before_logging(failure))
            return
        self._released = name
        try:
            for send in self._take(parked):
                self._send(send)
        finally:
            batch = state.raft.staged_of_open_batch()
            state.dedup.note_waited(since_s, batch.positions if batch is not None else ())
            self._released = None
            if not parked:
                del self._parked[name]
        if parked:
            state.proposer.after_in_flight(state.raft.before_transfer(partial(self._release_in_turn, name, since_s)))

    def _take(self, parked: deque[tuple[IncomingSend, str]]) -> Iterator[IncomingSend]:
        """Remove and yield the oldest waiting sends, up to a limit on their number, their size and a user's time."""
        count = nbytes = 0
        until = (monotonic := self._state.env.clock.monotonic)() + SOFT_LIMIT_S
        while parked and count < RELEASED_SENDS and nbytes < RELEASED_BYTES:
            send, user = parked.popleft()
            size = size_of(send)
            count += 1
            nbytes += size
            self._leave(user, size)
            yield send
            if user and monotonic() > until:
                return
