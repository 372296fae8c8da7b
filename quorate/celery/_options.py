"""Warns about the options of other brokers that Quorate cannot honour. docs/reference/celery-options.md lists them."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

ACCEPTED: Final = frozenset(
    """invisible_time max_pause deadletter_queue confirm_publish max_retries interval_start interval_step interval_max
    connect_retries_timeout errback callback on_revive retry_errors
    visibility_timeout ack_emulation unacked_key unacked_index_key unacked_mutex_key unacked_mutex_expire
    unacked_restore_limit unacked_restore_interval unacked_restore_throttle sep fanout_prefix fanout_patterns
    sentinel_fanout_compat body_encoding polling_interval health_check_interval reauth_check_interval heartbeat
    socket_keepalive socket_keepalive_options socket_settings max_connections retry retry_on_timeout retry_on_error
    client_name client_properties locale insist channel_max frame_max frame_handler frame_writer""".split()  # noqa: SIM905
)
"""The transport options that work, or that Quorate does not need."""
_ADVICE: Final = {
    "global_keyprefix virtual_host": "applications share their queues unless the broker URL's path names a namespace, "
    "as in quorate://HOST:9876/staging. Another namespace has other queues, so drain the present ones first",
    "priority_steps queue_order_strategy": "workers read their queues in turn, so use task priorities from 0 to 9, of "
    "which 9 is the highest, or separate workers",
    "host master_name min_other_sentinels sentinel_kwargs": "list the name servers in the broker URL, separated by ;",
    "userid password authentication login_method login_response credential_provider": "put the keys into the broker "
    "URL, or set QUORATE_CREDENTIALS",
    "ssl": "use broker_use_ssl, or add ?ssl_ca_certs=FILE to the broker URL",
    "socket_timeout socket_connect_timeout connect_timeout read_timeout write_timeout": "an attempt to send times out "
    "by itself, so limit the attempts with task_publish_retry_policy",
    "on_open on_tune_ok on_blocked on_unblocked": "use Celery's signals, and the cluster's metrics",
    "x-message-ttl": "use the task option expires",
    "x-expires": "delete an unused queue with `quorate topic delete`",
    "x-max-length x-max-length-bytes x-overflow": "set an alert on the lag of the queue's consumer group",
    "x-dead-letter-exchange x-dead-letter-routing-key": "each queue keeps its own dead letters, so use `quorate dlq`",
    "x-delivery-limit": "a task becomes a dead letter after 100 redeliveries, so remove it",
    "exclusive": "any worker can consume a queue, so start only one for it",
    "alternate-exchange": "use the transport option deadletter_queue",
    "x-max-priority": "priorities above 9 count as 9, so use at most 9",
}
ADVICE: Final = {name: advice for names, advice in _ADVICE.items() for name in names.split()}
"""What to use instead of each option or queue argument that has no effect."""
logger = logging.getLogger("quorate.celery")  # kombu's `get_logger` would silence a program that configures no logging


def check_options(connection: Any) -> None:
    """Warn about the ineffective options of a kombu connection, but not their values, which may be secrets."""
    own = {name: getattr(connection, name, None) for name in ("login_method", "credential_provider")}
    for name, value in (own | connection.transport_options).items():
        if (
            name not in ACCEPTED
            and value not in (None, "")
            and (name, value) != ("queue_order_strategy", "round_robin")
        ):
            _warn(f"the broker option {name}", name)


def check_arguments(subject: str, arguments: Mapping[str, Any] | None, highest_priority: int) -> None:
    """Warn about the ineffective arguments of `subject`, which names a queue or an exchange."""
    for name, value in (arguments or {}).items():
        if name != "x-queue-type" and not (name == "x-max-priority" and value in range(highest_priority + 1)):
            _warn(f"the argument {name} of {subject}", name)


@lru_cache(maxsize=1024)  # once per process
def _warn(subject: str, name: str) -> None:
    advice = ADVICE.get(name, "correct or remove it. Quorate's own options are invisible_time and max_pause")
    logger.warning("Quorate ignores %s: %s.", subject, advice)
