"""Builds the server's response to the settings that a gRPC client sends on its Telemetry stream.

The response is a copy of the client's own settings, with the fields that the server decides filled in.
"""

from __future__ import annotations

from typing import Final

from quorate.grpc import messages as pb
from quorate.grpc.clients import Traits
from quorate.remoting.bodies import RETRY_STEPS_MS, ExponentialRetryPolicy, GroupRetryPolicy, SubscriptionGroupConfig

SEND_ATTEMPTS: Final = 3
RECEIVE_BATCH: Final = 32
LARGE_RECEIVE_BATCH: Final = 256
"""For unordered push consumers. Each has one receive in flight, and so gets one batch per round of replication."""
LONG_POLL_S: Final = 20
_INT32_MAX: Final = 2**31 - 1
_DELAY_MAX_MS: Final = 12 * 3_600_000
"""The longest invisible time. A push consumer requests its retry delay as one."""
_STEPS_MAX: Final = 64


def producer_settings(settings: pb.Settings, max_body_bytes: int) -> pb.TelemetryCommand:
    """Return the `pb.TelemetryCommand` that responds to a producer's settings."""
    response = _response(settings)
    publishing = response.settings.publishing
    publishing.max_body_size = min(max_body_bytes, _INT32_MAX)
    publishing.validate_message_type = True
    backoff = pb.ExponentialBackoff(initial=_duration(10), max=_duration(1_000), multiplier=2)
    response.settings.backoff_policy.CopyFrom(pb.RetryPolicy(max_attempts=SEND_ATTEMPTS, exponential_backoff=backoff))
    return response


def consumer_settings(settings: pb.Settings, group: SubscriptionGroupConfig, traits: Traits) -> pb.TelemetryCommand:
    """Return the `pb.TelemetryCommand` that responds to the settings of a consumer in `group`."""
    response = _response(settings)
    subscription = response.settings.subscription
    subscription.fifo = group.consume_message_orderly
    if subscription.fifo:
        subscription.receive_batch_size = ordered_batch(traits)
    else:
        subscription.receive_batch_size = LARGE_RECEIVE_BATCH if traits.bounds_receives else RECEIVE_BATCH
    subscription.long_polling_timeout.CopyFrom(_duration(LONG_POLL_S * 1_000))
    policy = pb.RetryPolicy(max_attempts=min(max(group.retry_max_times, 0) + 1, _INT32_MAX))
    delays = _delays_ms(group.group_retry_policy)
    if traits.needs_exponential_backoff:
        policy.exponential_backoff.CopyFrom(_as_exponential(delays))
    else:
        policy.customized_backoff.next.extend(map(_duration, delays))
    response.settings.backoff_policy.CopyFrom(policy)
    return response


def ordered_batch(traits: Traits) -> int:
    """Return how many messages a push consumer of an ordered group may receive at once."""
    return 1 if traits.overtakes_failed else RECEIVE_BATCH


def _response(settings: pb.Settings) -> pb.TelemetryCommand:
    response = pb.TelemetryCommand(status=pb.Status(code=pb.Code.OK, message="OK"), settings=settings)
    response.settings.metric.CopyFrom(pb.Metric(on=False))
    return response


def _duration(milliseconds: int) -> pb.Duration:
    return pb.Duration(seconds=milliseconds // 1_000, nanos=milliseconds % 1_000 * 1_000_000)


def _delays_ms(policy: GroupRetryPolicy) -> list[int]:
    """Return the delay before each redelivery. Clients repeat the last delay for all further redeliveries."""
    if policy.type == "EXPONENTIAL":
        curve = policy.exponential_retry_policy or ExponentialRetryPolicy()
        delays = [min(curve.initial, curve.max)]
        while len(delays) < _STEPS_MAX and (delay := min(delays[-1] * curve.multiplier, curve.max)) > delays[-1]:
            delays.append(delay)
    else:
        listed = policy.customized_retry_policy
        delays = listed.next[:_STEPS_MAX] if listed is not None and listed.next else list(RETRY_STEPS_MS)
    return [min(max(delay, 0), _DELAY_MAX_MS) for delay in delays]


def _as_exponential(delays_ms: list[int]) -> pb.ExponentialBackoff:
    """Approximate a list of delays by an exponential back-off in whole seconds, the only form that Node understands.

    The curve starts at the first delay, and reaches the longest delay after the same number of redeliveries.
    """
    seconds = [max(1, round(delay / 1_000)) for delay in delays_ms]
    first, longest = seconds[0], max(seconds)
    multiplier = (longest / first) ** (1 / max(1, seconds.index(longest)))
    return pb.ExponentialBackoff(
        initial=pb.Duration(seconds=first), max=pb.Duration(seconds=longest), multiplier=multiplier
    )
