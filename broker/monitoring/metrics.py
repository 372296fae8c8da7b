"""A broker's Prometheus metrics. They use the names of RocketMQ 5 and Apache DLedger where those exist.

The metrics are computed at each scrape from counters that the node keeps anyway, so they add no cost to the hot paths.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from heapq import nlargest
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from broker.consume.lag import consumed_topics, queue_lags
from broker.grpc.loader import FrontStatistics
from broker.state.topics import HALF_TOPIC
from dledger.core.types import Role
from quorate.access.audit import LINES_PER_WINDOW
from quorate.access.config import AccessMode

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from dledger.machine import GroupStatistics
    from dledger.metrics import Distribution
    from quorate.access.control import AccessControl
    from quorate.runtime.tls import NodeSecurity

LAGS_MAX: Final = 1_000
"""Maximum number of consumer lag series (one per group and topic). Only the largest lags are reported."""
QUEUES_AT_ONCE: Final = 1_000
HISTOGRAMS = {
    "write": ("dledger_append_entry_latency", "Seconds to write a batch of entries to the page cache."),
    "fsync": ("dledger_sync_latency", "Seconds to fsync the log."),
    "replicate": ("dledger_replicate_entry_latency", "Seconds from sending entries to a peer until its response."),
    "commit": ("dledger_commit_latency", "Seconds from proposing a batch to its commit."),
    "apply": ("dledger_apply_task_latency", "Seconds to apply committed entries in one driver iteration."),
}


class Lag(NamedTuple):
    """The lag of a consumer group in one topic, summed over `queues` queues."""

    messages: int
    group: str
    topic: str
    queues: int


def metrics_page(broker: BrokerContext, lags: Iterable[Lag] | None = None) -> bytes:
    """Render all metrics in Prometheus text format.

    `lags` holds precomputed consumer lags. Without it they are computed here, which takes microseconds per queue.
    """
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(broker, _lags(broker) if lags is None else lags))
    return generate_latest(registry)


async def metrics_page_in_steps(broker: BrokerContext) -> bytes:
    """Render all metrics without blocking the event loop for long.

    Computing the lag of thousands of consumer groups takes seconds, so this pauses regularly to let other tasks run.
    """
    lags: list[Lag] = []
    queues = 0
    for lag in _lags(broker):
        lags.append(lag)
        queues += lag.queues
        if queues >= QUEUES_AT_ONCE:
            queues = 0
            await trio.lowlevel.checkpoint()
    return metrics_page(broker, lags)


class _Collector:
    """The prometheus_client collector that produces a broker's metric families."""

    def __init__(self, broker: BrokerContext, lags: Iterable[Lag]) -> None:
        self._broker = broker
        self._lags = lags

    def collect(self) -> Iterator[Any]:
        statistics = self._broker.group.statistics()
        labels = {
            "cluster": self._broker.config.cluster,
            "group": self._broker.config.broker_name,
            "node_id": statistics.node_id,
        }
        yield from _broker_families(self._broker, labels)
        yield _security_warnings(self._broker.config.security_warnings, labels)
        if self._broker.tls is not None:
            yield from _tls_families(self._broker.tls, labels)
        if self._broker.group.is_ready_leader:
            yield _consumer_lag(self._lags, labels)
        yield from _position_families(statistics, labels)
        yield from _peer_families(statistics, labels)
        yield from _counter_families(statistics, labels)
        yield from _histogram_families(statistics, labels)


def _gauge(name: str, text: str, labels: Mapping[str, str], value: float) -> Any:
    family = GaugeMetricFamily(name, text, labels=list(labels))
    family.add_metric(list(labels.values()), value)
    return family


def _counter(name: str, text: str, labels: Mapping[str, str], value: float) -> Any:
    family = CounterMetricFamily(name, text, labels=list(labels))
    family.add_metric(list(labels.values()), value)
    return family


def _broker_families(broker: BrokerContext, labels: Mapping[str, str]) -> Iterator[Any]:
    stats, group = broker.stats, broker.group
    yield _counter("rocketmq_messages_in", "Messages accepted as leader since startup.", labels, stats.put.total)
    yield _counter("rocketmq_messages_out", "Messages delivered to consumers.", labels, stats.transferred.total)
    yield _counter("rocketmq_throughput_in", "Bytes accepted as leader since startup.", labels, stats.put_bytes)
    yield _gauge(
        "rocketmq_storage_size",
        "Size of the retained log in bytes.",
        labels,
        max(0, group.end_position - group.first_position),
    )
    behind = max(0, group.end_position - group.committed_position)
    yield _gauge("rocketmq_storage_dispatch_behind_bytes", "Bytes of the log not yet committed here.", labels, behind)
    yield _gauge("rocketmq_topic_number", "Number of topics.", labels, sum(1 for _ in broker.state.topics.all()))
    halves = broker.state.transactions.count_open(broker.state.queues.max_offset(HALF_TOPIC, 0))
    yield _gauge("rocketmq_half_messages", "Open transactions.", labels, halves)
    producers = broker.clients.producer_groups()
    yield _gauge("rocketmq_producer_connections", "Connected producers.", labels, sum(map(len, producers.values())))
    consumers = sum(len(group.client_ids()) for group in broker.clients.consumer_groups())
    yield _gauge("rocketmq_consumer_connections", "Connected consumers.", labels, consumers)
    yield from _rejected_sends(broker, labels)
    yield from _access_families(broker.access, labels)
    yield from _grpc_families(broker, labels)


def _grpc_families(broker: BrokerContext, labels: Mapping[str, str]) -> Iterator[Any]:
    front = broker.grpc.front
    connections, waiting, forwarded, calls = FrontStatistics() if front is None else front.statistics()
    yield _gauge("quorate_grpc_connections", "Open connections of gRPC clients.", labels, connections)
    yield _gauge("quorate_grpc_held_calls", "gRPC calls that wait for a leader.", labels, waiting)
    yield _counter("quorate_grpc_forwarded_calls", "gRPC calls forwarded to a leader since startup.", labels, forwarded)
    text = "gRPC calls of this node's clients since startup."
    family = CounterMetricFamily("quorate_grpc_calls", text, labels=[*labels, "method"])
    for method, count in calls:
        family.add_metric([*labels.values(), method], count)
    yield family


def _access_families(access: AccessControl, labels: Mapping[str, str]) -> Iterator[Any]:
    """Yield the access control metrics.

    They contain no user names or addresses. To get those, send an ACCESS_DESCRIBE request.
    """
    modes = list(AccessMode.__members__)
    yield from _one_of("quorate_access_mode", "Access control mode in force.", labels, "mode", modes, access.mode.name)
    if not access.is_on:
        return
    version = -1 if access.table is None else access.table.version
    yield _gauge("quorate_access_table_version", "Version of the access table, or -1 without one.", labels, version)
    text = "Rejected requests, requests that audit mode would reject, and administrative changes, since startup."
    family = CounterMetricFamily("quorate_access_events", text, labels=[*labels, "outcome"])
    for outcome in LINES_PER_WINDOW:
        family.add_metric([*labels.values(), outcome], access.audit.totals[outcome])
    yield family


def _security_warnings(kinds: Iterable[str], labels: Mapping[str, str]) -> Any:
    text = "1 for each weakness in the configuration: open, short_secret or no_secret."
    family = GaugeMetricFamily("rocketmq_security_warning", text, labels=[*labels, "kind"])
    for kind in kinds:
        family.add_metric([*labels.values(), kind], 1)
    return family


def _tls_families(tls: NodeSecurity, labels: Mapping[str, str]) -> Iterator[Any]:
    text = "When the node's certificate expires, in seconds since the Unix epoch."
    yield _gauge("rocketmq_tls_certificate_expiry_timestamp_seconds", text, labels, tls.contexts.expires_at)
    text = "1 if the TLS files on disk are unusable, so that the previous ones are still in use."
    yield _gauge("rocketmq_tls_reload_failed", text, labels, tls.reload_error is not None)
    names, values = [*labels, "port"], list(labels.values())
    modes = GaugeMetricFamily("rocketmq_tls_mode", "1 for the TLS mode of each kind of port.", labels=[*names, "mode"])
    current = GaugeMetricFamily("rocketmq_connections", "Open incoming connections.", labels=[*names, "transport"])
    accepted = CounterMetricFamily(
        "rocketmq_connections_accepted", "Incoming connections since startup.", labels=[*names, "transport"]
    )
    rejected = CounterMetricFamily(
        "rocketmq_tls_rejected_connections", "Failed handshakes, and connections that the mode forbids.", labels=names
    )
    for net in tls.nets:
        modes.add_metric([*values, net.name, net.mode.value], 1)
        rejected.add_metric([*values, net.name], net.rejected)
        for transport, count in net.open_connections().items():
            current.add_metric([*values, net.name, transport], count)
            accepted.add_metric([*values, net.name, transport], net.accepted[transport])
    yield from (modes, current, accepted, rejected)


def _lags(broker: BrokerContext) -> Iterator[Lag]:
    """Yield the consumer lags. Only the leader reports them, so that a sum over all nodes counts each lag once.

    It is safe to change groups and topics while this generator is suspended.
    """
    groups = broker.state.offsets.topics_by_group() if broker.group.is_ready_leader else {}
    for connected in broker.clients.consumer_groups():
        groups.setdefault(connected.name, [])
    for group, with_offsets in groups.items():
        for topic in consumed_topics(broker, group, with_offsets):
            if not broker.group.is_ready_leader:
                return
            known = [queue.lag for queue in queue_lags(broker, group, topic) if queue.lag is not None]
            if known:
                yield Lag(sum(known), group, topic, len(known))


def _consumer_lag(lags: Iterable[Lag], labels: Mapping[str, str]) -> Any:
    text = "Retained messages of a topic that a consumer group has yet to finish."
    family = GaugeMetricFamily("rocketmq_consumer_lag_messages", text, labels=[*labels, "consumer_group", "topic"])
    for lag in nlargest(LAGS_MAX, lags):
        family.add_metric([*labels.values(), lag.group, lag.topic], float(lag.messages))
    return family


def _rejected_sends(broker: BrokerContext, labels: Mapping[str, str]) -> Iterator[Any]:
    text = "Sends rejected with SYSTEM_BUSY since startup."
    family = CounterMetricFamily("rocketmq_refused_sends", text, labels=[*labels, "reason"])
    family.add_metric([*labels.values(), "overload"], broker.sends.counters.busy)
    for whose, count in broker.quotas.rejected.items():
        family.add_metric([*labels.values(), f"{whose}_quota"], count)
    yield family
    text = "One-way sends that were not stored, since startup."
    family = CounterMetricFamily("rocketmq_dropped_oneway_sends", text, labels=[*labels, "reason"])
    for reason, count in broker.sends.counters.dropped_oneway.items():
        family.add_metric([*labels.values(), reason], count)
    yield family


def _position_families(statistics: GroupStatistics, labels: Mapping[str, str]) -> Iterator[Any]:
    yield _gauge("dledger_term", "Raft term.", labels, statistics.term)
    yield from _one_of(
        "dledger_role", "Role of this node.", labels, "role", list(Role.__members__), statistics.role.name
    )
    yield from _one_of(
        "dledger_state",
        "State of this node's log.",
        labels,
        "state",
        ["serving", "repairing", "installing"],
        statistics.state,
    )
    for name, text, value in (
        ("ready", "1 on a leader that has applied the no-op entry of its term.", statistics.ready),
        ("recovering", "1 after a power loss, until a leader has confirmed the log.", statistics.recovering),
        ("first_index", "First retained entry.", statistics.first_index),
        ("last_index", "Last entry, committed or not.", statistics.last_index),
        ("written_index", "Last entry in the page cache.", statistics.written_index),
        ("durable_index", "Last entry on stable storage.", statistics.durable_index),
        ("commit_index", "Last entry known to be committed.", statistics.commit_index),
        ("applied_index", "Last entry applied.", statistics.applied_index),
        ("entries_count", "Number of retained entries.", max(0, statistics.last_index - statistics.first_index + 1)),
        (
            "entry_store_size",
            "Size of the retained entries in bytes.",
            max(0, statistics.end_position - statistics.first_position),
        ),
        ("trimmed_position", "Log position up to which retention has trimmed.", statistics.trimmed_position),
        ("waiting_records", "Messages waiting to be committed.", statistics.waiting_records),
        ("loop_saturation", "Fraction of the last second spent on Raft work.", statistics.loop_saturation),
        ("disk_ok", "0 while the disk fails, is full or stalls.", statistics.disk_ok),
        ("disk_slow", "1 while writes go through a thread because one was slow.", statistics.is_disk_slow),
        ("disk_usage_ratio", "Used fraction of the file system.", statistics.disk_usage),
        ("voters", "Members that vote.", len(statistics.members)),
        ("learners", "Members that replicate but do not vote.", len(statistics.learners)),
    ):
        yield _gauge(f"dledger_{name}", text, labels, float(value))


def _one_of(
    name: str, text: str, labels: Mapping[str, str], label: str, values: list[str], current: str
) -> Iterator[Any]:
    """Yield a gauge that represents an enum: one series for each of `values`, set to 1 for `current` and else to 0.

    `label` names the label that distinguishes the series. `text` is the metric's help text.
    """
    family = GaugeMetricFamily(name, text, labels=[*labels, label])
    for value in values:
        family.add_metric([*labels.values(), value.lower()], float(value == current))
    yield family


def _peer_families(statistics: GroupStatistics, labels: Mapping[str, str]) -> Iterator[Any]:
    for name, text, values in (
        ("dledger_match_index", "Last entry the peer has acknowledged, as leader.", statistics.acknowledged),
        ("dledger_match_lag", "Bytes of the log the peer has not acknowledged, as leader.", statistics.lag_bytes),
        ("dledger_match_lag_seconds", "Seconds since the peer was last caught up.", statistics.lag_seconds),
        ("dledger_peer_inflight", "Append requests in flight to the peer.", statistics.inflight),
        ("dledger_peer_connected", "1 while the peer is connected.", statistics.connected),
    ):
        family = GaugeMetricFamily(name, text, labels=[*labels, "remote_id"])
        for peer, value in sorted(values.items()):
            family.add_metric([*labels.values(), peer], float(value))
        yield family


def _counter_families(statistics: GroupStatistics, labels: Mapping[str, str]) -> Iterator[Any]:
    for name, value in sorted(statistics.counters.items()):
        yield _counter(f"dledger_{name}", name.replace("_", " ").capitalize() + ".", labels, value)
    for name, text, values in (
        ("dledger_steps_down", "Times this node stepped down as leader.", statistics.steps_down),
        ("dledger_pre_votes_refused", "Pre-votes this node rejected.", statistics.pre_votes_refused),
    ):
        family = CounterMetricFamily(name, text, labels=[*labels, "reason"])
        for reason, value in sorted(values.items()):
            family.add_metric([*labels.values(), reason], value)
        yield family


def _histogram_families(statistics: GroupStatistics, labels: Mapping[str, str]) -> Iterator[Any]:
    for name, distribution in sorted(statistics.histograms.items()):
        known, text = HISTOGRAMS.get(name, (f"dledger_{name}_latency", f"Seconds of {name}."))
        family = HistogramMetricFamily(known, text, labels=list(labels))
        family.add_metric(list(labels.values()), _buckets(distribution), sum_value=distribution.total)
        yield family


def _buckets(distribution: Distribution) -> list[tuple[str, float]]:
    """Return a histogram's cumulative buckets, as Prometheus requires."""
    seen = 0
    buckets: list[tuple[str, float]] = []
    for bound, count in zip([*map(str, distribution.bounds), "+Inf"], distribution.counts, strict=True):
        seen += count
        buckets.append((bound, float(seen)))
    return buckets
