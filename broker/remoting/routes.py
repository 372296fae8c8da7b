"""The request dispatch table: the handler of each request code, and the conditions under which it runs.

A row of the table is a `Route` (unrelated to topic routes). It says which node serves the request, whether the leader
confirms its leadership first, whether the node's log is needed, whether the request may be retried, and which
permission it needs. There are no defaults, so that no condition can be forgotten. A code without a row gets
REQUEST_CODE_NOT_SUPPORTED.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.cluster.forwarding import Retry
from broker.remoting import permissions as needs
from broker.remoting.ack import PopAckProcessor
from broker.remoting.admin import AdminProcessor
from broker.remoting.assignment import AssignmentProcessor
from broker.remoting.client_calls import ClientCallProcessor
from broker.remoting.client_list import list_clients
from broker.remoting.consumer import ConsumerProcessor
from broker.remoting.grpc_calls import serve_grpc_call
from broker.remoting.incremental import LongResponses
from broker.remoting.pop import PopProcessor
from broker.remoting.progress import ProgressProcessor
from broker.remoting.query import QueryProcessor
from broker.remoting.raft import RaftProcessor
from broker.remoting.recall import RecallProcessor
from broker.remoting.replies import ReplyProcessor
from broker.remoting.send import SendProcessor
from broker.remoting.send_back import SendBackProcessor
from broker.remoting.topic_reports import TopicReportProcessor
from broker.remoting.transactions import TransactionProcessor
from broker.remoting.users import UserProcessor
from quorate.access.nodes import NodeProofs
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command
from quorate.remoting.frames import Frame

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.remoting.pull import PullProcessor

Handler = Callable[[Command, Any], bytes | None]
"""A request handler, called as `handler(request, connection)`.

It returns the encoded response. It returns None if a callback will respond later, or if the client expects no response.
"""
HotHandler = Callable[[Frame, Any], None]
"""A handler for sends or pulls, called as `handler(frame, connection)`.

It decodes the frame itself, and writes the response to the connection.
"""


class ServedBy(Enum):
    """Says which nodes may serve a request. Other nodes forward the request to the leader."""

    LEADER = "leader"
    """Only the leader serves the request, and only after it has applied the first log entry of its term."""
    ANY = "any"
    HOLDER = "holder"
    """A node serves the request itself if its committed log contains the position in the request's `offset` field.

    Otherwise the node forwards the request to the leader.
    """


class Lead(Enum):
    """Whether a leader confirms that it still leads before it serves a request."""

    CONFIRMED = "confirmed"
    """A quorum confirms the leader after the request has arrived (ReadIndex; Raft paper, section 8).

    This prevents stale reads from a deposed leader. Followers skip the check and read their own tables.
    """
    WITH_OFFSETS = "with offsets"
    """Like CONFIRMED, but the leader first commits the consumer offsets that it has buffered in memory.

    Used for requests that report a consumer group's progress.
    """
    ASSUMED = "assumed"
    """No leadership check. Used for writes, which need a quorum anyway, and for reads that may be stale."""


class Log(Enum):
    """Says whether a request needs the state that is built from the log, such as topics and offsets.

    That state is unavailable while the node repairs its log or installs a snapshot from the leader.
    """

    NEEDED = "needed"
    """The request needs the replicated state. A node whose state is unavailable forwards it to the leader."""
    NOT_NEEDED = "not needed"
    """The request does not need the replicated state, so a node can serve it even while repairing its log."""


class Effect(Enum):
    """Whether a forwarded request may be retried if the leader changes before responding."""

    IDEMPOTENT = Retry.IDEMPOTENT
    """Serving the request twice has the effect of serving it once, so it is retried. It may be a write."""
    NO_RETRY = Retry.NEVER
    """The request is not idempotent, so the client gets the error "outcome unknown" instead of a retry.

    A send that the broker can deduplicate is retried anyway.
    """
    CHANGES_LEADER = Retry.NOT_NEEDED
    """The change of leader is the request's own result, so its response is still awaited."""


class Route(NamedTuple):
    """The handler of one request code, and the conditions under which it runs."""

    handler: Handler
    node: ServedBy
    lead: Lead
    log: Log
    effect: Effect
    permission: needs.Permission
    serve_run: Callable[[list[Frame], int, Any], int] | None = None
    """An optional handler for consecutive requests, which the leader uses.

    `serve_run(frames, at, conn)` returns the index of the first frame that it leaves to `handler`. With access control,
    all frames are signed by `conn.principal`, whose rights it must check instead of `permission`.
    """


class HotRoute(NamedTuple):
    """The handler of a send or pull request code, and the conditions under which it runs.

    Unlike a `Route` handler, this handler gets undecoded frames. The fields `lead` and `log` are only documentation,
    because the handler checks those conditions itself.
    """

    handler: HotHandler
    node: ServedBy
    lead: Lead
    log: Log
    effect: Effect
    permission: needs.Permission


Routes = dict[int, Route | HotRoute]

LEADER: Final = ServedBy.LEADER
ANY: Final = ServedBy.ANY
HOLDER: Final = ServedBy.HOLDER
CONFIRMED: Final = Lead.CONFIRMED
WITH_OFFSETS: Final = Lead.WITH_OFFSETS
ASSUMED: Final = Lead.ASSUMED
LOG: Final = Log.NEEDED
NO_LOG: Final = Log.NOT_NEEDED
IDEMPOTENT: Final = Effect.IDEMPOTENT
NO_RETRY: Final = Effect.NO_RETRY
CHANGES_LEADER: Final = Effect.CHANGES_LEADER


def routes_of(broker: BrokerContext, send: SendProcessor, pull: PullProcessor) -> Routes:
    """Build the dispatch table, which maps each supported request code to its handler."""
    long = LongResponses(broker)
    admin = AdminProcessor(broker, long)
    return {
        **_messages(send, pull, SendBackProcessor(broker.state, broker.loop, broker.send_backs)),
        **_transactions(TransactionProcessor(broker)),
        **_replies(ReplyProcessor(broker, send.responses)),
        **_timers(RecallProcessor(broker)),
        **_lookups(QueryProcessor(broker)),
        **_pops(PopProcessor(broker), PopAckProcessor(broker)),
        **_clients(ConsumerProcessor(broker), AssignmentProcessor(broker, long), ClientCallProcessor(broker)),
        **_topics_and_groups(admin),
        **_node_administration(admin),
        **_topic_reports(TopicReportProcessor(broker)),
        **_progress(ProgressProcessor(broker, long)),
        **_raft(RaftProcessor(broker, long)),
        **_users(UserProcessor(broker)),
        **_node_proofs(broker.node_proofs),
        RequestCode.LIST_CLIENTS: Route(
            partial(list_clients, broker, long), ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        # The gRPC front forwards the call to the leader itself, and checks the rights of the client that made it.
        RequestCode.GRPC_CALL: Route(partial(serve_grpc_call, broker), ANY, ASSUMED, NO_LOG, NO_RETRY, needs.NODE),
    }


def _messages(send: SendProcessor, pull: PullProcessor, send_back: SendBackProcessor) -> Routes:
    sends = HotRoute(send.handle_send, LEADER, ASSUMED, LOG, NO_RETRY, needs.SEND)
    pulls = HotRoute(pull.handle, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.PULL)
    return {
        RequestCode.SEND_MESSAGE: sends,
        RequestCode.SEND_MESSAGE_V2: sends,
        RequestCode.SEND_BATCH_MESSAGE: sends,
        RequestCode.CONSUMER_SEND_MSG_BACK: Route(send_back.handle, LEADER, ASSUMED, LOG, NO_RETRY, needs.SEND_BACK),
        # Without the log a pull is rejected, not forwarded. The client then tries another node.
        RequestCode.PULL_MESSAGE: pulls,
        RequestCode.LITE_PULL_MESSAGE: pulls,
    }


def _transactions(transactions: TransactionProcessor) -> Routes:
    return {
        RequestCode.END_TRANSACTION: Route(
            transactions.end, LEADER, ASSUMED, LOG, NO_RETRY, needs.END_TRANSACTION, transactions.take_ends
        ),
        RequestCode.RESUME_CHECK_HALF_MESSAGE: Route(
            transactions.resume, LEADER, ASSUMED, LOG, NO_RETRY, needs.RESUME_TRANSACTION
        ),
    }


def _replies(replies: ReplyProcessor) -> Routes:
    return {
        RequestCode.SEND_REPLY_MESSAGE: Route(replies.handle, LEADER, ASSUMED, LOG, NO_RETRY, needs.REPLY),
        RequestCode.SEND_REPLY_MESSAGE_V2: Route(replies.handle, LEADER, ASSUMED, LOG, NO_RETRY, needs.REPLY),
    }


def _timers(recall: RecallProcessor) -> Routes:
    return {
        RequestCode.RECALL_MESSAGE: Route(recall.handle, LEADER, ASSUMED, LOG, NO_RETRY, needs.RECALL),
    }


def _lookups(query: QueryProcessor) -> Routes:
    return {
        RequestCode.QUERY_MESSAGE: Route(query.query_message, ANY, ASSUMED, LOG, IDEMPOTENT, needs.READ_TOPIC),
        RequestCode.VIEW_MESSAGE_BY_ID: Route(
            query.view_message, HOLDER, CONFIRMED, LOG, IDEMPOTENT, needs.VIEW_MESSAGE
        ),
        RequestCode.FIND_MESSAGES: Route(query.find_messages, ANY, ASSUMED, LOG, IDEMPOTENT, needs.FIND_MESSAGES),
        RequestCode.LIST_PENDING_MESSAGES: Route(query.list_pending, ANY, ASSUMED, LOG, IDEMPOTENT, needs.GET_CLUSTER),
        RequestCode.QUERY_CONSUMER_OFFSET: Route(
            query.query_consumer_offset, LEADER, CONFIRMED, LOG, IDEMPOTENT, needs.READ_OFFSET
        ),
        RequestCode.SEARCH_OFFSET_BY_TIMESTAMP: Route(
            query.search_offset, LEADER, CONFIRMED, LOG, IDEMPOTENT, needs.INSPECT_TOPIC
        ),
        RequestCode.GET_MAX_OFFSET: Route(query.max_offset, LEADER, CONFIRMED, LOG, IDEMPOTENT, needs.INSPECT_TOPIC),
        RequestCode.GET_MIN_OFFSET: Route(query.min_offset, ANY, ASSUMED, LOG, IDEMPOTENT, needs.INSPECT_TOPIC),
        RequestCode.GET_EARLIEST_MSG_STORETIME: Route(
            query.earliest_store_time, ANY, ASSUMED, LOG, IDEMPOTENT, needs.INSPECT_TOPIC
        ),
        RequestCode.QUERY_CONSUME_QUEUE: Route(
            query.query_consume_queue, ANY, ASSUMED, LOG, IDEMPOTENT, needs.CONSUME_QUEUE
        ),
    }


def _pops(pop: PopProcessor, acks: PopAckProcessor) -> Routes:
    return {
        RequestCode.POP_MESSAGE: Route(pop.pop, LEADER, ASSUMED, LOG, NO_RETRY, needs.POP),
        # Acknowledgements are idempotent.
        RequestCode.ACK_MESSAGE: Route(acks.ack, LEADER, ASSUMED, LOG, IDEMPOTENT, needs.ACK, acks.take_acks),
        RequestCode.BATCH_ACK_MESSAGE: Route(acks.ack_batch, LEADER, ASSUMED, LOG, IDEMPOTENT, needs.ACK_BATCH),
        # Nothing is logged if the message is no longer in flight, so leadership must be confirmed.
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME: Route(
            acks.change_invisible_time, LEADER, CONFIRMED, LOG, NO_RETRY, needs.ACK
        ),
        RequestCode.NOTIFICATION: Route(pop.notification, LEADER, ASSUMED, LOG, IDEMPOTENT, needs.POP),
        RequestCode.POLLING_INFO: Route(pop.polling_info, LEADER, ASSUMED, LOG, IDEMPOTENT, needs.POP),
        RequestCode.ATTACH_OWNERS: Route(pop.attach_owners, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.ATTACH),
        RequestCode.CONFIRM_OWNED: Route(pop.confirm_owned, LEADER, CONFIRMED, LOG, IDEMPOTENT, needs.CONFIRM),
    }


def _clients(consumer: ConsumerProcessor, assignment: AssignmentProcessor, calls: ClientCallProcessor) -> Routes:
    return {
        RequestCode.HEART_BEAT: Route(consumer.heartbeat, ANY, ASSUMED, NO_LOG, NO_RETRY, needs.HEARTBEAT),
        RequestCode.UNREGISTER_CLIENT: Route(consumer.unregister, ANY, ASSUMED, NO_LOG, NO_RETRY, needs.UNREGISTER),
        RequestCode.GET_CONSUMER_LIST_BY_GROUP: Route(
            consumer.consumer_list, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.READ_GROUP
        ),
        RequestCode.CHECK_CLIENT_CONFIG: Route(
            consumer.check_client_config, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.CLIENT_CONFIG
        ),
        RequestCode.UPDATE_CONSUMER_OFFSET: Route(
            consumer.update_offset, LEADER, ASSUMED, LOG, NO_RETRY, needs.WRITE_OFFSET
        ),
        # An ignored commit of a window is not logged, so leadership must be confirmed.
        RequestCode.OPEN_WINDOW: Route(consumer.open_window, LEADER, CONFIRMED, LOG, NO_RETRY, needs.WINDOW),
        RequestCode.COMMIT_WINDOW: Route(consumer.commit_window, LEADER, CONFIRMED, LOG, NO_RETRY, needs.WINDOW),
        # The renewal of a lock is not logged, so leadership must be confirmed.
        RequestCode.LOCK_BATCH_MQ: Route(consumer.lock, LEADER, CONFIRMED, LOG, NO_RETRY, needs.LOCK),
        RequestCode.UNLOCK_BATCH_MQ: Route(consumer.unlock, LEADER, ASSUMED, LOG, NO_RETRY, needs.LOCK),
        RequestCode.QUERY_ASSIGNMENT: Route(assignment.query, ANY, ASSUMED, LOG, IDEMPOTENT, needs.ASSIGNMENT),
        RequestCode.SET_MESSAGE_REQUEST_MODE: Route(
            assignment.set_mode, LEADER, ASSUMED, LOG, NO_RETRY, needs.SET_MODE
        ),
        RequestCode.GET_CONSUMER_RUNNING_INFO: Route(
            calls.running_info, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CONSUMER
        ),
        RequestCode.CONSUME_MESSAGE_DIRECTLY: Route(
            calls.consume_directly, ANY, ASSUMED, LOG, NO_RETRY, needs.CONSUME_DIRECTLY
        ),
        RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS: Route(
            calls.consumer_status, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_GROUP_AND_TOPIC
        ),
    }


def _topics_and_groups(admin: AdminProcessor) -> Routes:
    return {
        # A request that finds nothing to change is not logged, so leadership must be confirmed.
        RequestCode.UPDATE_AND_CREATE_TOPIC: Route(
            admin.create_topic, LEADER, CONFIRMED, LOG, NO_RETRY, needs.CREATE_TOPIC
        ),
        RequestCode.UPDATE_AND_CREATE_TOPIC_LIST: Route(
            admin.create_topics, LEADER, CONFIRMED, LOG, NO_RETRY, needs.CREATE_TOPICS
        ),
        RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC: Route(
            admin.create_static_topic, LEADER, CONFIRMED, LOG, NO_RETRY, needs.CREATE_TOPIC
        ),
        RequestCode.CREATE_CLUSTER_TOPICS: Route(
            admin.create_cluster_topics, LEADER, CONFIRMED, LOG, NO_RETRY, needs.NODE
        ),
        RequestCode.DELETE_TOPIC_IN_BROKER: Route(
            admin.delete_topic, LEADER, CONFIRMED, LOG, NO_RETRY, needs.DELETE_TOPIC
        ),
        RequestCode.PURGE_TOPIC: Route(admin.purge_topic, LEADER, CONFIRMED, LOG, NO_RETRY, needs.PURGE_TOPIC),
        RequestCode.GET_ALL_TOPIC_CONFIG: Route(
            admin.all_topic_configs, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.GET_TOPIC_CONFIG: Route(admin.topic_config, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.INSPECT_TOPIC),
        RequestCode.GET_TOPIC_STATS_INFO: Route(
            admin.topic_stats, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.INSPECT_TOPIC
        ),
        RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER: Route(
            admin.system_topics, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.QUERY_TOPIC_CONSUME_BY_WHO: Route(
            admin.who_consumes, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.GET_TOPIC
        ),
        RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: Route(
            admin.create_group, LEADER, CONFIRMED, LOG, NO_RETRY, needs.CREATE_GROUP
        ),
        RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: Route(
            admin.create_groups, LEADER, CONFIRMED, LOG, NO_RETRY, needs.CREATE_GROUPS
        ),
        RequestCode.DELETE_SUBSCRIPTIONGROUP: Route(
            admin.delete_group, LEADER, CONFIRMED, LOG, NO_RETRY, needs.DELETE_GROUP
        ),
        RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG: Route(
            admin.all_group_configs, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG: Route(
            admin.group_config, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.READ_GROUP_CONFIG
        ),
        RequestCode.GET_CONSUMER_CONNECTION_LIST: Route(
            admin.consumer_connections, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.READ_GROUP
        ),
        RequestCode.GET_PRODUCER_CONNECTION_LIST: Route(
            admin.producer_connections, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.GET_ALL_PRODUCER_INFO: Route(
            admin.all_producers, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.QUERY_TOPICS_BY_CONSUMER: Route(
            admin.topics_of_group, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.GET_GROUP
        ),
        RequestCode.QUERY_SUBSCRIPTION_BY_CONSUMER: Route(
            admin.subscription_of_group, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_GROUP_AND_TOPIC
        ),
    }


def _node_administration(admin: AdminProcessor) -> Routes:
    return {
        RequestCode.UPDATE_BROKER_CONFIG: Route(
            admin.update_config, ANY, ASSUMED, NO_LOG, NO_RETRY, needs.UPDATE_SETTINGS
        ),
        RequestCode.GET_BROKER_CONFIG: Route(admin.get_config, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER),
        RequestCode.GET_BROKER_RUNTIME_INFO: Route(
            admin.get_runtime_info, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.ACCESS_IDENTIFY: Route(admin.identify, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.ANY_USER),
        RequestCode.ACCESS_DESCRIBE: Route(
            admin.describe_access, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.READ_AUDIT_LOG
        ),
        RequestCode.VIEW_BROKER_STATS_DATA: Route(
            admin.view_stats, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE: Route(
            admin.clean_consume_queues, ANY, ASSUMED, LOG, NO_RETRY, needs.UPDATE_CLUSTER
        ),
        RequestCode.CLEAN_UNUSED_TOPIC: Route(
            admin.clean_unused_topics, ANY, ASSUMED, NO_LOG, NO_RETRY, needs.UPDATE_CLUSTER
        ),
        RequestCode.GET_BROKER_HA_STATUS: Route(admin.ha_status, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER),
        RequestCode.GET_BROKER_EPOCH_CACHE: Route(
            admin.epoch_cache, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
    }


def _topic_reports(reports: TopicReportProcessor) -> Routes:
    # Consoles repeat these queries, and a slightly stale response is not worth a round of heartbeats.
    return {
        RequestCode.TOPIC_SUMMARIES: Route(reports.summaries, ANY, ASSUMED, LOG, IDEMPOTENT, needs.GET_CLUSTER),
        RequestCode.TOPIC_DESCRIBE: Route(reports.describe, ANY, ASSUMED, LOG, IDEMPOTENT, needs.INSPECT_TOPIC),
        RequestCode.TOPIC_TAIL: Route(reports.tail, ANY, ASSUMED, LOG, IDEMPOTENT, needs.READ_TOPIC),
    }


def _progress(progress: ProgressProcessor) -> Routes:
    return {
        RequestCode.GET_CONSUME_STATS: Route(
            progress.consume_stats, ANY, WITH_OFFSETS, LOG, IDEMPOTENT, needs.CONSUME_STATS
        ),
        RequestCode.GET_BROKER_CONSUME_STATS: Route(
            progress.broker_consume_stats, ANY, WITH_OFFSETS, LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.GROUP_LAGS: Route(progress.group_lags, LEADER, WITH_OFFSETS, LOG, IDEMPOTENT, needs.GET_CLUSTER),
        RequestCode.GROUP_DETAILS: Route(
            progress.group_details, LEADER, WITH_OFFSETS, LOG, IDEMPOTENT, needs.CONSUME_STATS
        ),
        RequestCode.QUERY_CONSUME_TIME_SPAN: Route(
            progress.consume_time_span, ANY, WITH_OFFSETS, LOG, IDEMPOTENT, needs.GET_GROUP_AND_TOPIC
        ),
        RequestCode.GET_ALL_CONSUMER_OFFSET: Route(
            progress.all_consumer_offsets, ANY, WITH_OFFSETS, LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.GET_ALL_DELAY_OFFSET: Route(
            progress.all_delay_offsets, ANY, CONFIRMED, LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.INVOKE_BROKER_TO_RESET_OFFSET: Route(
            progress.reset_offset, LEADER, WITH_OFFSETS, LOG, NO_RETRY, needs.RESET_OFFSET
        ),
        # Nothing is logged if the source has no offsets.
        RequestCode.SUBSCRIBE_GROUP: Route(progress.subscribe, LEADER, CONFIRMED, LOG, NO_RETRY, needs.SUBSCRIBE),
        RequestCode.LIST_SUBSCRIPTIONS: Route(
            progress.list_subscriptions, LEADER, WITH_OFFSETS, LOG, IDEMPOTENT, needs.NODE
        ),
        RequestCode.CLONE_GROUP_OFFSET: Route(
            progress.clone_offsets, LEADER, WITH_OFFSETS, LOG, NO_RETRY, needs.CLONE_OFFSETS
        ),
    }


def _raft(raft: RaftProcessor) -> Routes:
    return {
        RequestCode.DELETE_EXPIRED_COMMITLOG: Route(
            raft.delete_expired_log, LEADER, ASSUMED, LOG, NO_RETRY, needs.UPDATE_CLUSTER
        ),
        RequestCode.RAFT_DESCRIBE: Route(raft.describe, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER),
        RequestCode.NODE_HEALTH: Route(raft.health, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.GET_CLUSTER),
        RequestCode.RAFT_TRANSFER: Route(raft.transfer, LEADER, ASSUMED, LOG, CHANGES_LEADER, needs.TRANSFER),
        RequestCode.RAFT_CHANGE_MEMBERS: Route(raft.change_members, LEADER, ASSUMED, LOG, NO_RETRY, needs.SUPER_CHANGE),
        RequestCode.RAFT_ACCEPT_LOSS: Route(raft.accept_loss, ANY, ASSUMED, NO_LOG, NO_RETRY, needs.SUPER_CHANGE),
        RequestCode.RAFT_DELETE_EXPIRED: Route(raft.delete_expired, LEADER, ASSUMED, LOG, NO_RETRY, needs.SUPER_CHANGE),
        RequestCode.RAFT_FORGET_GROUP: Route(raft.forget_group, LEADER, CONFIRMED, LOG, NO_RETRY, needs.SUPER_CHANGE),
        RequestCode.RAFT_DRAIN: Route(raft.drain, LEADER, ASSUMED, LOG, NO_RETRY, needs.SUPER_CHANGE),
        RequestCode.RAFT_DRAIN_STATUS: Route(
            raft.drain_status, LEADER, WITH_OFFSETS, LOG, IDEMPOTENT, needs.GET_CLUSTER
        ),
        RequestCode.RAFT_BACKUP_MANIFEST: Route(raft.backup_manifest, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.SUPER),
        RequestCode.RAFT_BACKUP_CHUNK: Route(raft.backup_chunk, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.SUPER),
    }


def _users(users: UserProcessor) -> Routes:
    # Users live on the name servers, so any node can serve these requests, even without its log or a leader.
    def route(handler: Handler) -> Route:
        return Route(handler, ANY, ASSUMED, NO_LOG, IDEMPOTENT, needs.MANAGE_USERS)

    return {
        RequestCode.AUTH_CREATE_USER: route(users.put_user),
        RequestCode.AUTH_UPDATE_USER: route(users.put_user),
        RequestCode.AUTH_DELETE_USER: route(users.delete_user),
        RequestCode.AUTH_GET_USER: route(users.get_user),
        RequestCode.AUTH_LIST_USER: route(users.list_users),
        RequestCode.AUTH_CREATE_ACL: route(users.put_rules),
        RequestCode.AUTH_UPDATE_ACL: route(users.put_rules),
        RequestCode.AUTH_DELETE_ACL: route(users.delete_rules),
        RequestCode.AUTH_GET_ACL: route(users.get_rules),
        RequestCode.AUTH_LIST_ACL: route(users.list_rules),
        RequestCode.UPDATE_AND_CREATE_ACL_CONFIG: route(users.put_account),
        RequestCode.DELETE_ACL_CONFIG: route(users.delete_user),
        RequestCode.GET_BROKER_CLUSTER_ACL_INFO: route(users.version),
        RequestCode.UPDATE_GLOBAL_WHITE_ADDRS_CONFIG: route(users.reject_white_list),
        RequestCode.GET_BROKER_CLUSTER_ACL_CONFIG: route(users.reject_account_dump),
        RequestCode.ACCESS_EXPORT: route(users.export),
        RequestCode.ACCESS_IMPORT: route(users.import_users),
    }


def _node_proofs(proofs: NodeProofs) -> Routes:
    return {
        RequestCode.NODE_CHALLENGE: Route(proofs.challenge, ANY, ASSUMED, NO_LOG, NO_RETRY, needs.OPEN),
        RequestCode.NODE_PROOF: Route(proofs.verify, ANY, ASSUMED, NO_LOG, NO_RETRY, needs.OPEN),
    }
