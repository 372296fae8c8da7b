"""The startup configuration of a broker node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from attrs import field, frozen, validators

from quorate.access.config import AccessConfig
from quorate.remoting.codes import DEFAULT_REGION, PERM_READ_WRITE
from quorate.runtime.cluster_secrets import ClusterSecrets
from quorate.runtime.delay_levels import DELAY_LEVELS_TEXT, LONGEST_DAYS
from quorate.runtime.tls_config import NodeTls

if TYPE_CHECKING:
    from dledger.config import GroupConfig

MEBIBYTE: Final = 1024 * 1024


@frozen(kw_only=True)
class BrokerConfig:
    """Configuration of one broker node.

    Addresses are (host, port) and sizes are in bytes. Each duration has its unit in its name.
    """

    cluster: str
    broker_name: str
    node_id: str
    broker_id: int
    """The K of node nK. The node registers as brokerId K + 1, and as 0 while it is the leader."""
    listen: tuple[str, int]
    advertised: tuple[str, int]
    """The address that clients connect to. Every message stores it as storeHost, so it must be an IP address."""
    namesrv: tuple[str, ...]
    group: GroupConfig
    data_dir: str
    metrics: tuple[str, int] | None = None
    """Address of the HTTP port for Prometheus metrics and health checks, or None to disable it."""
    group_address: str | None = None
    """The "host:port" of a load balancer in front of the Raft group, which routes name as the master."""
    access: AccessConfig = field(factory=AccessConfig)
    tls: NodeTls | None = None
    secrets: ClusterSecrets = field(factory=ClusterSecrets)
    security_warnings: tuple[str, ...] = ()
    """The kinds of weakness in the cluster's configuration, such as "open". They are reported as a metric."""

    grpc: bool = True
    """Whether the client port also serves the gRPC protocol."""
    grpc_namespaces: bool = True
    """Whether a gRPC client's namespace is part of the names of its topics and groups."""
    auto_create_topic: bool = True
    auto_create_group: bool = True
    trace_topic: bool = True
    """Whether to create the system topic to which clients send their message traces."""
    default_topic_queues: int = 8
    """Queue count of the template topic TBW102. An auto-created topic gets at most this many queues."""
    broker_permission: int = PERM_READ_WRITE
    region_id: str = DEFAULT_REGION
    trace_on: bool = True
    reject_transactions: bool = False

    max_message_bytes: int = 4 * MEBIBYTE
    """Maximum size of a message body. With its header and properties, a stored message may be 64 KiB larger."""
    max_properties_bytes: int = 32_767
    max_parked_sends: int = 100_000
    """Maximum number of sends that may wait while their topic is being created or changed."""
    max_parked_bytes: int = 64 * MEBIBYTE

    dedup_window_ms: int = field(default=60_000, validator=validators.ge(0))
    """How long a repeated send is recognized as a duplicate. 0 disables deduplication."""
    dedup_keys: int = 1_000_000
    """Maximum number of remembered sends. The window ends early once half as many have arrived within it."""

    offsets_interval_ms: int = 200
    lock_lease_ms: int = 60_000
    queue_flush_interval_ms: int = 1_000
    queue_flush_bytes: int = 32_768
    queue_file_units: int = 300_000
    open_queue_files: int = 256
    index_segment_keys: int = field(default=65_536, validator=validators.ge(16))
    checkpoint_interval_ms: int = 10_000
    checkpoint_log_bytes: int = 256 * MEBIBYTE
    checkpoint_meta_bytes: int = 64 * MEBIBYTE
    timer_poll_ms: int = 100
    max_popped: int = 200_000
    """Maximum number of popped but unacknowledged messages, over all groups. Further pops fail with POLLING_FULL."""
    max_popped_per_group: int = 50_000
    transaction_check_interval_ms: int = 30_000
    """Interval between check-backs, which ask producers about their open transactions."""
    transaction_timeout_ms: int = 6_000
    """Minimum age of a transaction before its first check-back."""
    transaction_check_max: int = 15
    """After this many check-backs, a half message is moved to TRANS_CHECK_MAX_TIME_TOPIC."""
    max_transactions: int = 1_000_000
    """Maximum open transactions. Further half messages are rejected."""
    client_messages_per_second: int = 0
    """Send quota per client, in messages per second. For this and the next three quotas, 0 means unlimited."""
    client_bytes_per_second: int = 0
    topic_messages_per_second: int = 0
    topic_bytes_per_second: int = 0
    connections_per_address: int = 0
    """Maximum connections from one IP address. 0 means no per-address limit."""
    delay_levels: str = DELAY_LEVELS_TEXT
    timer_max_delay_s: int = LONGEST_DAYS * 86_400
    """Maximum delay of a timer message."""
    timers_in_memory: int = 3_000_000
    """Maximum number of pending timers kept in memory, at 20 bytes each. Further timers are loaded from disk later."""
    max_recalled: int = 100_000
    """Maximum recalled (cancelled) timer messages that are not yet due. Further recalls are rejected."""

    drain_s: float = 5.0
    pull_max_messages: int = 256
    pull_max_bytes: int = 256 * 1024
    client_expiry_s: float = 120.0
    register_interval_s: float = 30.0
