"""Builds the response table of GET_BROKER_RUNTIME_INFO: RocketMQ's keys plus the state of the Raft group."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from broker.retention.usage import RetentionUsage
from broker.state.topics import dlq_topic
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC, VERSION, version_name

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from dledger.machine import GroupStatistics

GIBIBYTE = 1024**3
LARGEST_TOPICS = 3


def runtime_info(broker: BrokerContext) -> dict[str, str]:
    """Return the broker's runtime information, with all values as strings."""
    table = _counters(broker)
    table |= _storage(broker)
    table |= _thread_pools()
    table |= _delays(broker)
    table |= _raft(broker)
    table |= _security(broker)
    return table


def _counters(broker: BrokerContext) -> dict[str, str]:
    stats = broker.stats
    now_ms = broker.env.clock.wall_ms()
    return {
        "brokerVersionDesc": version_name(VERSION),
        "brokerVersion": str(VERSION),
        "brokerActive": "true" if broker.raft.is_ready_leader else "false",
        "bootTimestamp": str(stats.boot_ms),
        "runtime": _duration(max(0, now_ms - stats.boot_ms) // 1000),
        "startAcceptSendRequestTimeStamp": "0",
        "putTps": stats.put.text(),
        "getFoundTps": stats.get_found.text(),
        "getMissTps": stats.get_missed.text(),
        "getTotalTps": stats.get_total.text(),
        "getTransferredTps": stats.transferred.text(),
        "msgPutTotalYesterdayMorning": str(stats.put_yesterday_morning),
        "msgPutTotalTodayMorning": str(stats.put_this_morning),
        "msgPutTotalTodayNow": str(stats.put.total),
        "msgGetTotalYesterdayMorning": str(stats.get_yesterday_morning),
        "msgGetTotalTodayMorning": str(stats.get_this_morning),
        "msgGetTotalTodayNow": str(stats.transferred.total),
        "putMessageTimesTotal": str(stats.put.total),
        "putMessageSizeTotal": str(stats.put_bytes),
        "putMessageAverageSize": str(stats.put_average_bytes()),
        "putMessageFailedTimes": str(stats.put_failed),
        "putMessageEntireTimeMax": "0",
        "putMessageDistributeTime": "null",
        "putLatency99": "0.00",
        "putLatency999": "0.00",
        "getMessageEntireTimeMax": "0",
    }


def _storage(broker: BrokerContext) -> dict[str, str]:
    raft = broker.raft
    data_dir = broker.config.data_dir
    free, total = broker.env.files.free_space(data_dir)
    ratio = f"{1 - free / total:.2f}" if total else "0.0"
    return {
        "dispatchMaxBuffer": "0",
        "dispatchBehindBytes": str(max(0, raft.end_position - raft.committed_position)),
        "commitLogDiskRatio": ratio,
        f"commitLogDiskRatio_{data_dir}": ratio,
        "consumeQueueDiskRatio": ratio,
        "commitLogMinOffset": str(raft.first_position),
        "commitLogMaxOffset": str(raft.committed_position),
        "earliestMessageTimeStamp": str(broker.oldest_message.store_ms()),
        "pageCacheLockTimeMills": "0",
        "remainHowManyDataToFlush": "0 B",
        "remainHowManyDataToCommit": "0 B",
        "remainTransientStoreBufferNumbs": "2147483647",
        "commitLogDirCapacity": f"Total : {total / GIBIBYTE:.1f} GiB, Free : {free / GIBIBYTE:.1f} GiB.",
    }


def _thread_pools() -> dict[str, str]:
    """Return the runtime information about RocketMQ's thread pools. Quorate has none, so they are reported as idle."""
    table: dict[str, str] = {}
    capacities = {"send": 10_000, "pull": 100_000, "litePull": 100_000, "query": 20_000, "ack": 100_000}
    for name, capacity in capacities.items():
        table[f"{name}ThreadPoolQueueSize"] = "0"
        table[f"{name}ThreadPoolQueueCapacity"] = str(capacity)
        table[f"{name}ThreadPoolQueueHeadWaitTimeMills"] = "0"
    table["EndTransactionQueueSize"] = "0"
    table["EndTransactionThreadPoolQueueCapacity"] = "100000"
    return table


def _delays(broker: BrokerContext) -> dict[str, str]:
    table = {
        "timerReadBehind": "0",
        "timerOffsetBehind": "0",
        "timerCongestNum": str(broker.timers.waiting),
        "timerEnqueueTps": f"{broker.stats.minute_rate('TOPIC_PUT_NUMS', TIMER_TOPIC):.1f}",
        "timerDequeueTps": "0.0",
    }
    for level, offset in broker.state.delay.levels.items():
        highest = broker.state.queues.max_offset(SCHEDULE_TOPIC, level - 1)
        table[f"scheduleMessageOffset_{level}"] = f"{offset},{highest}"
    return table


def _raft(broker: BrokerContext) -> dict[str, str]:
    raft = broker.raft
    statistics = raft.statistics()
    peers = {
        peer: {
            "match": statistics.acknowledged.get(peer, 0),
            "lag": statistics.lag_bytes.get(peer, 0),
            "connected": bool(statistics.connected.get(peer, False)),
            "handshake_error": statistics.handshake_errors.get(peer),
            "state": statistics.peer_state.get(peer, ""),
            "learner": peer in statistics.learners,
        }
        for peer in sorted({*(statistics.members or broker.config.group.peers), *statistics.learners})
        if peer != raft.node_id
    }
    return {
        "raftRole": statistics.role.name.lower(),
        "raftReady": "true" if statistics.ready else "false",
        "raftTerm": str(statistics.term),
        "raftLeader": statistics.leader_id or "",
        "raftNode": statistics.node_id,
        "raftGroup": broker.config.broker_name,
        "raftGroupUuid": raft.group_uuid,
        "raftLastIndex": str(statistics.last_index),
        "raftWrittenIndex": str(statistics.written_index),
        "raftDurableIndex": str(statistics.durable_index),
        "raftCommittedIndex": str(statistics.commit_index),
        "raftAppliedIndex": str(statistics.applied_index),
        "raftFirstPosition": str(statistics.first_position),
        "raftCommittedPosition": str(statistics.committed_position),
        "raftEndPosition": str(statistics.end_position),
        "raftPeers": msgspec.json.encode(peers).decode(),
        "raftHeldBy": msgspec.json.encode(held_by(broker)).decode(),
        "raftLargestTopics": msgspec.json.encode(largest_topics(broker, statistics)).decode(),
        "raftHealth": msgspec.json.encode(statistics.health).decode(),
        "raftState": statistics.state,
        "raftWaitsFor": statistics.waits_for,
        "raftMembers": ";".join(statistics.members),
        "raftLearners": ";".join(statistics.learners),
        "raftRecovering": "true" if statistics.recovering else "false",
        "raftTrimmedPosition": str(statistics.trimmed_position),
        "raftFlush": statistics.flush,
        "raftWaitingRecords": str(statistics.waiting_records),
        "raftLoopSaturation": f"{statistics.loop_saturation:.3f}",
        "raftDiskRejection": statistics.disk_rejection or "",
        "raftDiskOk": "true" if statistics.disk_ok else "false",
    }


def _security(broker: BrokerContext) -> dict[str, str]:
    """Return the runtime information about access control and TLS. Values that do not apply are empty strings."""
    table, tls = broker.access_control.table, {} if broker.tls is None else broker.tls.describe()
    return {
        "accessMode": broker.access_control.mode.value,
        "accessTableId": "" if table is None else table.id,
        "accessTableVersion": "" if table is None else str(table.version),
        "tlsMode": tls.get("mode", "disabled"),
        "tlsBetweenNodes": tls.get("between_nodes", "disabled"),
        "tlsCertificateExpiresAt": str(tls.get("certificate_expires_at", "")),
    }


def _duration(seconds: int) -> str:
    minutes, second = divmod(seconds, 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    return f"[ {days} days, {hour} hours, {minute} minutes, {second} seconds ]"


def largest_topics(broker: BrokerContext, statistics: GroupStatistics) -> dict[str, int]:
    """Return the bytes of the largest topics, if this node's disk has reached its first watermark."""
    sizes = broker.topic_retention.sizes if statistics.disk_usage >= statistics.disk_watermarks[0] else None
    return dict(Counter(sizes).most_common(LARGEST_TOPICS))


def held_by(broker: BrokerContext) -> dict[str, Any] | None:
    """Describe the oldest message that a held topic keeps, with the fields of `quorate.cluster.raft_groups.HeldBy`."""
    holds, sizes = broker.state.holds, broker.topic_retention.sizes
    if holds.oldest is None or sizes is None:
        return None
    (position, topic, group, _queue_id, _offset), store_ms = holds.oldest
    obstacle, others = None, broker.subscriptions.raft_groups
    if group is None and (holds.awaits_poll(topic) or not holds.are_subscribers_known(topic)):
        obstacle = "they count as unread until all Raft groups have reported the topic's consumer groups"
        obstacle += "".join(f"; {name} is down" for name in sorted(others.missing))
        obstacle += f"; {others.no_room}" if others.no_room and topic in holds.polled_earlier else ""
    age_ms = None if store_ms is None else max(0, broker.env.clock.wall_ms() - store_ms)
    usage = RetentionUsage(broker.state, sizes)
    by_size = max(usage.of_log_size(topic, position), sum(usage.of_topic_size(topic, position)))
    return {
        "group": group,
        "topic": topic,
        "bytes": sizes.get(topic, 0),
        "age_ms": age_ms,
        "has_dead_letters": topic == dlq_topic(group or ""),
        "is_overdue": max(by_size, usage.of_age(topic, age_ms or 0)) >= 1,
        "obstacle": obstacle,
    }
