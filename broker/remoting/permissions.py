"""Defines the rights that each type of request needs, and on which topics and consumer groups.

A permission check decodes the request in the same way as the request's handler, so that both see the same topic and
group. If a request refers to a stored message, the code that reads the message checks the rights on its topic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.access.service import INSPECT, READ, Right
from broker.remoting.ack import batches_of, receipt_of
from broker.remoting.responses import body_of
from broker.service import Failure
from quorate.access.control import Principal
from quorate.access.model import Action, Kind
from quorate.remoting.bodies import (
    CheckClientRequestBody,
    LockBatchRequestBody,
    QueryAssignmentRequestBody,
    SetMessageRequestModeRequestBody,
    SubscriptionGroupConfig,
    decode_settings_request,
)
from quorate.remoting.command import Command
from quorate.remoting.fast_headers import decode_pull, decode_send, send_header_of
from quorate.remoting.frames import Frame
from quorate.remoting.headers import require
from quorate.remoting.pop_info import stored_topic

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.context import BrokerContext


class Attempt(NamedTuple):
    """A request whose sender is known, and whose rights have yet to be checked."""

    broker: BrokerContext
    principal: Principal
    request: Command
    frame: Frame

    @property
    def access(self) -> AccessService:
        return self.broker.access

    def field(self, name: str) -> str:
        """Return a required header field. Raises HeaderError."""
        return require(self.request.ext, name, str)

    def given(self, *names: str) -> list[str]:
        """Return the values of the named header fields, skipping missing and empty ones."""
        return [value for name in names if (value := self.request.ext.get(name))]

    def needs(self, *rights: Iterable[Right]) -> Failure | None:
        """Check that the sender has all of the rights."""
        return self.access.check(self.principal, (right for some in rights for right in some))


class Permission(NamedTuple):
    """The rights that one type of request needs."""

    text: str
    """The rule as docs/reference/protocol-support.md states it. T is a topic, and G is a consumer group."""
    check: Callable[[Attempt], Failure | None]
    """Returns why the request must be rejected, or None. Raises HeaderError or BodyError for a malformed request."""
    change: Callable[[Attempt], str | None] | None = None
    """For an administrative change, returns the details for the audit log. They must not contain a secret.

    It returns None if the handler checks the rights, and then passes the details to `describe_change`.
    """
    is_open: bool = False
    """Whether the request is served without a signature."""
    is_for_nodes: bool = False
    """Whether a connection that has proved the cluster secret needs no signature."""

    def audited(self, *fields: str) -> Permission:
        """Return a copy of this permission that marks the request as an administrative change for the audit log.

        The audit log shows the values of the header fields named in `fields`.
        """
        return self._replace(
            change=lambda attempt: " ".join(f"{name}={value}" for name in fields for value in attempt.given(name))
        )


def _names(*actions: Action) -> str:
    names = [str(one.name).title() for action in actions for one in action]
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} or {names[-1]}"


def on_topic(any_of: Action) -> Permission:
    """Return the permission for an action on the topic in the header field `topic`."""
    return Permission(f"{_names(any_of)} on T", lambda a: a.needs(a.access.topic_rights(any_of, a.field("topic"))))


def on_group(any_of: Action, field: str, *, with_topic: bool = False) -> Permission:
    """Return a permission that requires one of the actions in `any_of` on a consumer group.

    `field` is the header field that names the group. With `with_topic`, the right is also required on the request's
    topic, if it has one.
    """

    def check(a: Attempt) -> Failure | None:
        return a.needs(a.access.group_rights(any_of, a.field(field), a.given("topic") if with_topic else ()))

    return Permission(f"{_names(any_of)} on G{' and T' if with_topic else ''}", check)


def _on_cluster(action: Action) -> Permission:
    return Permission(f"{_names(action)} on the cluster", lambda a: a.access.check_cluster(a.principal, action))


def _any_user(text: str) -> Permission:
    """Return a permission that admits every active user, for requests whose rights are checked later.

    `text` describes those rights for the documentation.
    """
    return Permission(text, lambda _attempt: None)


def _administrator(what: str) -> Permission:
    return Permission(
        "Super, also in audit mode", lambda a: a.access.check_super(a.principal, what, also_in_audit=True)
    )


def _offset(action: Action) -> Permission:
    return Permission(
        f"Sub on G and T, or {_names(action)} on both",
        lambda a: a.access.check_offset(a.principal, action, a.field("consumerGroup"), a.field("topic")),
    )


def _send(a: Attempt) -> Failure | None:
    header = decode_send(a.frame)
    return a.access.check_send(a.principal, header.topic, header.default_topic)


def _pull(a: Attempt) -> Failure | None:
    header = decode_pull(a.frame)
    return a.access.check_consume(a.principal, header.consumer_group, [header.topic])


def _ack(a: Attempt) -> Failure | None:
    key = receipt_of(a.request)[1].key
    return a.access.check_consume(a.principal, key.group, [key.topic])


def _ack_batch(a: Attempt) -> Failure | None:
    queues = {(ack.consumer_group, ack.topic, ack.retry): None for ack in batches_of(a.request)}
    return a.needs(*[a.access.group_rights(Action.SUB, queue[0], [stored_topic(*queue)]) for queue in queues])


def _lock(a: Attempt) -> Failure | None:
    body = body_of(a.request, LockBatchRequestBody)
    topics = dict.fromkeys(queue.topic for queue in body.mq_set)
    failure = a.access.check_consume(a.principal, body.consumer_group, topics)
    return failure or a.access.claim_client_id(a.principal, body.client_id)


def _unregister(a: Attempt) -> Failure | None:
    failure = a.needs(*[a.access.group_rights(Action.SUB, group) for group in a.given("consumerGroup")])
    return failure or a.access.claim_client_id(a.principal, a.field("clientID"))


def _client_config(a: Attempt) -> Failure | None:
    body = body_of(a.request, CheckClientRequestBody)
    topics = [] if body.subscription_data is None else [body.subscription_data.topic]
    return a.access.check_consume(a.principal, body.group, topics)


def _assignment(a: Attempt) -> Failure | None:
    body = body_of(a.request, QueryAssignmentRequestBody)
    return a.access.check_consume(a.principal, body.consumer_group, [body.topic])


def _consume_queue(a: Attempt) -> Failure | None:
    groups = [(READ, Kind.GROUP, group) for group in a.given("consumerGroup")]
    return a.needs(a.access.topic_rights(READ, a.field("topic")), groups)


def _consume_stats(a: Attempt) -> Failure | None:
    group = a.field("consumerGroup")
    topics = filter(None, [*a.given("topic"), *"".join(a.given("topicList")).split(";")])
    rights = (right for topic in topics for right in a.access.topic_rights(INSPECT, topic, group))
    return a.needs([(READ, Kind.GROUP, group)], rights)


def _update_group(a: Attempt, group: str, *more: Right) -> Failure | None:
    return a.needs([(Action.UPDATE, Kind.GROUP, group), *more])


def _moving_offsets(a: Attempt, group: str, topics: Iterable[str]) -> Iterator[Right]:
    """Yield the rights on the topics in which a group's offsets are set. Get must not change what a topic keeps."""
    state = a.broker.state
    for topic in topics:
        starts_hold = topic in state.holds and not state.offsets.has_offsets(group, topic)
        is_change = starts_hold or state.holds.is_work_queue(topic)
        yield from a.access.topic_rights(Action.SUB | Action.UPDATE if is_change else READ, topic, group)


def _reset(a: Attempt) -> Failure | None:
    group, topics = a.field("group"), [a.field("topic")]
    failure = _update_group(a, group, *_moving_offsets(a, group, topics))
    return failure or a.access.check_moves(a.principal, group, topics)


def _clone(a: Attempt) -> Failure | None:
    source, group, named = a.field("srcGroup"), a.field("destGroup"), a.given("topic")
    failure = _update_group(a, group, (Action.GET, Kind.GROUP, source), *_moving_offsets(a, group, named))
    if failure is not None or named:
        return failure or a.access.check_moves(a.principal, group, named)
    # The group comes first again, so that its new topics count towards the limits.
    topics = a.broker.state.offsets.topics_of(source)
    rights = chain([(Action.UPDATE, Kind.GROUP, group)], _moving_offsets(a, group, topics))
    failure = a.access.check_unnamed(a.principal, rights, "copy the offsets in all of this group's topics")
    return failure or a.access.check_moves(a.principal, group, topics)


def _set_mode(a: Attempt) -> Failure | None:
    body = body_of(a.request, SetMessageRequestModeRequestBody)
    return _update_group(a, body.consumer_group, *a.access.topic_rights(READ, body.topic, body.consumer_group))


def _mode_text(a: Attempt) -> str:
    body = body_of(a.request, SetMessageRequestModeRequestBody)
    return f"group={body.consumer_group} topic={body.topic} mode={body.mode}"


def _configured_group(a: Attempt) -> str:
    return body_of(a.request, SubscriptionGroupConfig).group_name


def _settings_text(a: Attempt) -> str:
    """Format the settings in an UPDATE_BROKER_CONFIG request for the audit log.

    Unknown settings are omitted, because the broker ignores them and they may hold secrets.
    """
    known = a.broker.settings.properties()
    return " ".join(f"{key}={value}" for key, value in decode_settings_request(a.request.body).items() if key in known)


def _body_text(a: Attempt) -> str:
    return bytes(a.request.body[:300]).decode(errors="replace")


def _node(a: Attempt) -> Failure | None:
    return None if a.principal.is_node else a.access.check_super(a.principal, "act as a node")


OPEN: Final = Permission("none", lambda _attempt: None, is_open=True)
NODE: Final = Permission("a node", _node, is_for_nodes=True)
SUPER: Final = Permission("Super", lambda a: a.access.check_super(a.principal, "administer the Raft group"))
SUPER_CHANGE: Final = SUPER._replace(change=_body_text)
MANAGE_USERS: Final = _administrator("manage users")
ANY_USER: Final = _any_user("any user")
READ_AUDIT_LOG: Final = _administrator("read the audit log")
GET_CLUSTER: Final = _on_cluster(Action.GET)
UPDATE_CLUSTER: Final = _on_cluster(Action.UPDATE).audited()
UPDATE_SETTINGS: Final = UPDATE_CLUSTER._replace(change=_settings_text)
TRANSFER: Final = UPDATE_CLUSTER._replace(change=_body_text)

SEND: Final = Permission("Pub on T", _send)
RECALL: Final = on_topic(Action.PUB)
REPLY: Final = Permission(
    "Pub on the reply topic and T", lambda a: a.access.check_reply(a.principal, send_header_of(a.request).topic)
)
END_TRANSACTION: Final = _any_user("Pub on the stored T")
RESUME_TRANSACTION: Final = _any_user("Update on the stored T").audited("msgId")

PULL: Final = Permission("Sub on G and T", _pull)
POP: Final = on_group(Action.SUB, "consumerGroup", with_topic=True)
ACK: Final = Permission("Sub on G and T", _ack)
ACK_BATCH: Final = Permission("Sub on each G and T", _ack_batch)
ATTACH: Final = Permission("Sub on any G", lambda a: a.access.check_consumer(a.principal))
CONFIRM: Final = on_group(Action.SUB, "consumerGroup")
SEND_BACK: Final = on_group(Action.SUB, "group")._replace(text="Sub on G and the stored T")
READ_OFFSET: Final = _offset(Action.GET)
WRITE_OFFSET: Final = _offset(Action.UPDATE)
SUBSCRIBE: Final = WRITE_OFFSET.audited("consumerGroup", "topic")
HEARTBEAT: Final = _any_user("Sub on each G and T")
UNREGISTER: Final = Permission("Sub on G", _unregister)
LOCK: Final = Permission("Sub on G and each T", _lock)
WINDOW: Final = Permission(
    "Sub on G and T", lambda a: a.access.check_consume(a.principal, a.field("consumerGroup"), [a.field("topic")])
)
CLIENT_CONFIG: Final = Permission("Sub on G and T", _client_config)
ASSIGNMENT: Final = Permission("Sub on G and T", _assignment)

READ_TOPIC: Final = on_topic(READ)
INSPECT_TOPIC: Final = on_topic(INSPECT)
VIEW_MESSAGE: Final = _any_user("Sub or Get on the stored T")
FIND_MESSAGES: Final = Permission(
    "Sub or Get on each T", lambda a: a.needs(*[a.access.topic_rights(READ, topic) for topic in a.given("topic")])
)
CONSUME_QUEUE: Final = Permission("Sub or Get on G and T", _consume_queue)
READ_GROUP: Final = on_group(READ, "consumerGroup")
READ_GROUP_CONFIG: Final = on_group(READ, "group")
CONSUME_STATS: Final = Permission("Sub or Get on G; Pub, Sub or Get on each named T", _consume_stats)
GET_TOPIC: Final = on_topic(Action.GET)
GET_GROUP: Final = on_group(Action.GET, "group")
GET_GROUP_AND_TOPIC: Final = on_group(Action.GET, "group", with_topic=True)
GET_CONSUMER: Final = on_group(Action.GET, "consumerGroup")

RESET_OFFSET: Final = Permission("Update on G; Sub or Get on T", _reset).audited(
    "group", "topic", "timestamp", "queueId", "offset"
)
CLONE_OFFSETS: Final = Permission("Update on G; Get on the source G; Sub or Get on each T", _clone).audited(
    "srcGroup", "destGroup", "topic"
)
SET_MODE: Final = Permission("Update on G; Sub or Get on T", _set_mode, _mode_text)
CONSUME_DIRECTLY: Final = (
    on_group(Action.UPDATE, "consumerGroup")
    ._replace(text="Update on G; Sub or Get on the stored T")
    .audited("consumerGroup", "msgId")
)
CREATE_TOPIC: Final = on_topic(Action.CREATE).audited("topic", "readQueueNums", "writeQueueNums", "perm")
CREATE_TOPICS: Final = _any_user("Create on each T")._replace(change=lambda _attempt: None)
DELETE_TOPIC: Final = on_topic(Action.DELETE).audited("topic")
PURGE_TOPIC: Final = on_topic(Action.DELETE).audited("topic", "beforeMs")
CREATE_GROUP: Final = Permission(
    "Create on G",
    lambda a: a.needs([(Action.CREATE, Kind.GROUP, _configured_group(a))]),
    lambda a: f"groups={_configured_group(a)}",
)
CREATE_GROUPS: Final = _any_user("Create on each G")._replace(change=lambda _attempt: None)
DELETE_GROUP: Final = on_group(Action.DELETE, "groupName").audited("groupName", "cleanOffset", "removeOffset")
