"""The limits on what a peer may send and what a node responds, for every port and both protocols.

docs/reference/limits.md has the same table. Each limit lies above what stock clients send.
"""

from __future__ import annotations

from typing import Final

# Requests and responses

FRAME_BYTES: Final = 16 * 1024 * 1024
"""A remoting frame or gRPC message, in either direction."""
MESSAGE_BYTES: Final = 8 * 1024 * 1024
"""The highest value of the setting `max_message_bytes`, which limits the body of a message or batch."""
HEADER_BYTES: Final = 512 * 1024
"""A remoting header. A send's header holds the message's properties, in which JSON escapes some bytes as six."""
UNAUTHENTICATED_HEADER_BYTES: Final = 200 * 1024
"""A remoting header on a connection that has not yet presented a valid signature, if access control is enforced."""
HEADER_VALUES: Final = 128
"""The fields of a remoting header. Unknown members of a strict JSON header are skipped, and do not count."""
HEADER_DEPTH: Final = 4
"""The nesting of a field of a remoting header."""
BODY_VALUES: Final = 100_000
"""The values, at any depth, of a request's JSON body."""
LIST_BODY_VALUES: Final = 250_000
"""The values of a request that creates a list of topics or consumer groups."""
OBJECT_VALUES: Final = 33_000
"""The values of one object in such a body, such as a subscription or a group, apart from its lists of objects."""
OBJECT_MEMBERS: Final = 8_192
"""The names in one JSON object within it, such as a group's attributes or a static topic's queues."""
SETTINGS_BYTES: Final = 64 * 1024
"""The body of a request that changes a node's settings."""
LENIENT_BODY_VALUES: Final = 5_000
"""The values of a request's body that only fastjson's dialect can express, because its parser is slow."""
LENIENT_JSON_BYTES: Final = 256 * 1024
"""The size of such a body."""
JSON_BYTES: Final = 6 * 1024 * 1024
"""The size of a JSON body to which `BODY_VALUES` applies."""
JSON_ESCAPES: Final = 1_000_000
"""The backslashes in such a body, or in a list of topics or consumer groups."""
JSON_LONG_NUMBERS: Final = 32
"""The numbers with 40 or more digits in such a body or list, if it has over 100,000 bytes."""
JSON_FLOATS: Final = 1_024
"""The floats with an exponent or over 24 characters in such a body, unless it needs fastjson's dialect."""
JSON_DEPTH: Final = 64
"""The nesting of a JSON body."""
CONTROL_HANDSHAKE_BYTES: Final = 4096
"""What a name server reads on its `peer` port before the sender has proved the cluster secret."""
REMARK_CHARS: Final = 4096
"""The error text of a remoting response, which may quote the request. A longer one is cut."""
GRPC_METADATA_BYTES: Final = 1024 * 1024
"""A gRPC request, not counting the bodies of its messages."""
GRPC_SIMPLE_BYTES: Final = 16 * 1024
"""A gRPC request other than a send, an acknowledgement or a client's settings, not counting its filter."""
GRPC_LIST_ITEMS: Final = 256
"""The addresses and other list items in such a request, or in a client's settings apart from its topics."""
GRPC_READ_EVENTS: Final = 16_384
"""The HTTP/2 data frames, headers and ends of streams in one read from a connection. More close the connection."""

# Names and client registrations

TOPIC_NAME_CHARS: Final = 127
"""The name of a topic, other than a retry or dead-letter topic."""
GROUP_NAME_CHARS: Final = 255
"""The name of a consumer group."""
CLIENT_ID_CHARS: Final = 1024
"""A client id: in a heartbeat, a gRPC call, a queue lock, or a message that expects a reply."""
NAME_CHARS: Final = 512
"""Any other name in a heartbeat or a registration, such as a producer group, and any name whose rights are checked."""
ATTEMPT_ID_CHARS: Final = 128
"""The attempt id of a POP request or a gRPC receive."""
OWNER_TOKEN_CHARS: Final = 64
"""The token with which a Python consumer owns its messages, its queue locks or a window."""
POP_OWNERS: Final = 100_000
"""The Python POP consumers that are attached to one broker. Further ones keep their messages only while they run."""
OWNER_POPS: Final = 2_048
"""The unanswered pops, and the unreadable ones, that one CONFIRM_OWNED lists."""
USER_OWNERS: Final = 25_000
"""The part of `POP_OWNERS` that one user may take with access control, and how many it may attach in 4 s."""
WINDOW_MESSAGES: Final = 2_048
"""The unfinished messages that one window lists, for a group that consumes in order by key."""
WINDOW_ROWS: Final = 1_000_000
"""The unfinished messages and retries in all windows, plus 16 for each delayed key. Then commits store only offsets."""
WINDOWS: Final = 100_000
"""The windows of a Raft group, if access control is on. A member that gets a further queue stores only its offset."""
FILTER_CHARS: Final = 65_536
"""A subscription's filter expression, with all its tags."""
SQL92_CHARS: Final = 8_192
"""An SQL92 expression that compiles."""
SQL92_SEARCHES: Final = 64
"""The CONTAINS terms of an SQL92 expression, if access control is on."""
GROUP_FILTER_CHARS: Final = 262_144
"""All filter expressions of one client in one consumer group."""
GROUP_TAGS: Final = 16_384
"""The tags in those expressions."""
HEARTBEAT_SQL92_FILTERS: Final = 2_000
"""The distinct SQL92 expressions of one heartbeat, each of which must be compiled."""
HEARTBEAT_SQL92_CHARS: Final = 65_536
"""The total length of those expressions."""
HEARTBEAT_SUBSCRIPTIONS: Final = 10_000
"""The subscriptions of one heartbeat."""
CONNECTION_GROUPS: Final = 10_000
"""The consumer groups that one connection has joined, and likewise its producer groups."""
RESERVE_PERCENT: Final = 25
"""How far a full table may exceed its limit for the users that have little in it, if access control is on."""
FORWARDED_BYTES: Final = 1024 * 1024
"""One user's unanswered sends and large requests that a broker has passed to another. Further ones wait."""
COPIED_BYTES: Final = 1024 * 1024
"""One user's uncommitted copies of messages that it has sent back. Further ones wait for up to 2 s."""
FORWARDED_POLL_BYTES: Final = 8 * 1024 * 1024
"""The same per second for pops, receives and gRPC clients' settings of over 2 KiB. Further polls are rejected."""
FORWARDED_CALLS: Final = 10_000
"""One user's gRPC calls that a broker queues or forwards to one Raft group. Further ones are rejected as overload."""
QUEUE_LOCKS: Final = 100_000
"""The queue locks of a Raft group, if access control is on. Further queues are not granted."""
CATALOG_BYTES: Final = 256 * 1024 * 1024
"""The estimated memory of the topics, queues, groups, offsets, locks, claims and filters that users add to."""
WAITING_POLLS: Final = 100_000
"""The pulls that wait for messages on one broker, and likewise the pops. Further ones do not wait."""
WAITING_FILTER_CHARS: Final = 128
"""A waiting pull or pop counts once more for each full part of this length in its filter, or KiB of a gRPC call."""
CLIENT_TABLE_BYTES: Final = 192 * 1024 * 1024
"""The estimated memory of a broker's members and subscriptions. Beyond it, only known members' heartbeats succeed."""
GRPC_SETTINGS_BYTES: Final = 256 * 1024
"""The topics and filters in a gRPC client's settings."""
GRPC_CLIENT_TOPICS: Final = 1_200
"""The topics in those settings, if access control is on. Every 8 characters of an SQL92 filter count as one more."""
GRPC_SESSIONS_BYTES: Final = 64 * 1024 * 1024
"""The settings of all gRPC clients of a Raft group, counting 1 KiB more for each client."""

# Topics, groups and messages

TOPIC_OFFSETS: Final = 65_536
"""A topic's queues times its consumer groups, as far as users other than administrators add to either."""
RAFT_GROUP_QUEUES: Final = 131_072
"""The queues of all topics of a Raft group, as far as users other than administrators add to them."""
GROUP_TOPICS: Final = 10_000
"""The topics in which a consumer group has offsets, as far as users other than administrators add to them."""
TOPIC_QUEUES: Final = 65_535
"""The queues of a topic in one Raft group, and the retry queues of a consumer group."""
TOPIC_CONFIG_BYTES: Final = 8 * 1024
"""A topic's settings with its attributes, as JSON."""
GROUP_CONFIG_BYTES: Final = 64 * 1024
"""A consumer group's settings with its attributes, retry policy and stored subscriptions, as JSON."""
REQUEST_CHANGES: Final = 10_000
"""The topics or consumer groups that one request creates or changes."""
REQUEST_LOCKS: Final = 16_384
"""The queues that one request locks or unlocks."""
REQUEST_ACKS: Final = 4_096
"""The batches that one BATCH_ACK_MESSAGE acknowledges."""
REQUEST_RIGHTS: Final = 4_096
"""The topics and groups in an ordinary user's request, except a remoting heartbeat or list. Retry topics count more."""
REQUEST_MODES: Final = 100_000
"""The pairs of a topic and a consumer group that are set to POP mode."""
PROPERTIES_BYTES: Final = 32_767
"""The properties of a stored message, which include its tag, keys and producer group."""
ERROR_TYPE_CHARS: Final = 200
"""The name of the exception that is stored with a dead letter. A longer one is cut."""
ERROR_TEXT_CHARS: Final = 1000
"""The text of that exception. It is cut further if the message's properties leave less space."""
GRPC_PROPERTIES_BYTES: Final = 20 * 1024
"""The properties of a message that is sent over gRPC: RocketMQ's 16 KiB for the user's, and the system's."""
GRPC_USER_PROPERTIES: Final = 128
"""The user properties of such a message."""
GRPC_MESSAGE_ID_CHARS: Final = 128
"""The id of such a message."""
GRPC_MESSAGE_GROUP_BYTES: Final = 63
"""The message group of such a message."""
GRPC_SEND_MESSAGES: Final = 4_096
"""The messages of one gRPC send."""
GRPC_SEND_VALUES: Final = 16_384
"""The keys and user properties of all messages of one gRPC send, if access control is on."""
GRPC_DECOMPRESSED_BYTES: Final = 64 * 1024 * 1024
"""What one user's gzip bodies may expand to in a second, if access control is on. Slow ones count as larger."""
BATCH_VALUES: Final = 262_144
"""The properties and keys of all messages of a batch, if access control is on."""
SLOW_BATCH_MESSAGES: Final = 2_048
"""With access control, the messages of a batch that misses the fast path, as with a `POP_CK` or `…DELAY` property."""
SLOW_BATCH_VALUES: Final = 32_768
"""The properties and keys of all messages of such a batch. In both limits, 64 bytes of a tag count as one more."""
GRPC_ACKS: Final = 1_024
"""The messages that one gRPC call acknowledges."""
GRPC_HANDLE_CHARS: Final = 512
"""A receipt handle."""

# gRPC calls that a name server relays

GRPC_RELAYED_REQUEST_BYTES: Final = 64 * 1024
"""A request, unless it is a send with a valid signature or without enforced access control."""
GRPC_RELAYED_SEND_BYTES: Final = 9 * 1024 * 1024
"""Such a send."""
GRPC_RELAYED_CALLS: Final = 1_000
"""The lookups and heartbeats that wait for a broker, and likewise the sends, acknowledgements and other calls."""
GRPC_RELAYED_WAITS: Final = 10_000
"""The receives that wait for a broker, together with the Telemetry streams of Rust clients."""
GRPC_RELAYED_BYTES: Final = 32 * 1024 * 1024
"""The requests of each of these three kinds. Clients without a valid signature may use half of the bytes and calls."""

# Users and rules

USERS: Final = 10_000
"""The users of a cluster."""
USER_NAME_CHARS: Final = 127
"""A user's name, which is its access key."""
USER_SECRET_CHARS: Final = 256
"""A user's secret key."""
USER_RULES: Final = 1_000
"""The rules of one user."""
RULE_RESOURCE_CHARS: Final = 512
"""The name or prefix in a rule's resource."""
RULE_SOURCES: Final = 100
"""The source addresses of one rule."""
ACCESS_TABLE_BYTES: Final = 1024 * 1024
"""All users and rules, encoded."""
ACCESS_BODY_VALUES: Final = 1_000_000
"""The JSON values of a request that changes or imports users and rules."""

# Name servers

REGISTERED_BROKERS: Final = 4_096
"""The broker processes that are registered with a name server."""
WHOLE_REGISTRATION_TOPICS: Final = 120_000
"""The topics of a registration that comes in one frame, as those of Apache's brokers do."""
CONTROL_COMMAND_BYTES: Final = 64 * 1024
"""The namespace, key and value of one entry of the key-value configuration."""
CONTROL_STATE_BYTES: Final = 8 * 1024 * 1024
"""The whole key-value configuration, together with the users and their rules."""

# Listings

PAGE_BYTES: Final = 1024 * 1024
"""A page of a listing ends with the row that takes it to this size."""
PAGE_ROWS: Final = 2_000
"""The topics, groups, clients or queues that a node examines for one page."""
QUERIES: Final = 8
"""The message queries, and likewise the status queries, that a broker runs at a time. A user has 2. Others wait."""
LONG_RESPONSES: Final = 2
"""The large responses that a broker builds at a time. Further requests wait."""
REGISTRATION_TOPICS: Final = 1_000
"""The topics in one registration of a broker with Quorate's name servers. More topics are sent in parts, each
with the latest changes."""
TOPIC_CONSUMERS: Final = 10_000
"""The consumer groups that one report on topics describes. Further groups are only counted."""

# Pools. A newcomer evicts the stalest holder.

CONNECTIONS: Final = 10_000
"""The connections to a node's client ports. A low limit on open files reduces it."""
UNAUTHENTICATED_BYTES: Final = 64 * 1024 * 1024
"""The unfinished requests of all connections without a valid signature, if access control is enforced."""
UNFINISHED_BYTES: Final = 128 * 1024 * 1024
"""The unfinished requests of all other connections: incomplete ones, and those that wait for their client to read."""
POSTPONED_BYTES: Final = 64 * 1024 * 1024
"""Remoting requests that wait for the node. Beyond it, users with over 1/64 are read less, but not evicted."""
UNSENT_BYTES: Final = 128 * 1024 * 1024
"""The responses that clients have not yet read."""
USER_POP_BYTES: Final = 24 * 1024 * 1024
"""The large POP responses that one user's clients are reading. Further pops wait as if there were no message."""
LARGE_POP_BYTES: Final = 64 * 1024
"""A POP response above this size is large. Smaller ones wait for no client."""
METRICS_CONNECTIONS: Final = 128
"""The connections to a node's metrics port."""
TLS_HANDSHAKES: Final = 512
"""The TLS handshakes in progress on one kind of port."""
PEER_HANDSHAKES: Final = 64
"""The connections to a node's `peer` port that have not yet proved the cluster secret. Each has 2 s to do so."""

# The console

CONSOLE_HEADER_BYTES: Final = 64 * 1024
"""The request line and headers of a request to the console."""
CONSOLE_FORM_BYTES: Final = 1024 * 1024
"""A form that is posted to the console."""
CONSOLE_FORM_FIELDS: Final = 2000
"""The fields of such a form."""
CONSOLE_WAITING_CONNECTIONS: Final = 256
"""The console's connections that are idle, or have not yet sent a whole request."""
CONSOLE_UPLOADS: Final = 32
"""The forms of more than 16 KiB that the console is receiving."""
CONSOLE_REQUESTS: Final = 256
"""The requests that the console is serving."""
CONSOLE_STREAMS: Final = 64
"""The event streams of the console's live pages."""
CONSOLE_HISTORIES: Final = 16
"""The topics and consumer groups whose rates and lag the console records for one access key."""
FILTERED_MESSAGES: Final = 10_000
"""The messages that one page of the console's search reads to filter them."""
FILTERED_BODY_BYTES: Final = 1024 * 1024
"""The part of each body in which the console's search looks for text."""
CONSOLE_SESSIONS: Final = 1000
"""The console's logins."""
CONSOLE_SESSIONS_PER_USER: Final = 20
"""The console's logins with one access key."""
