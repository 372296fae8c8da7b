"""Request handlers of the name server, one per request code, each with the permission that it requires.

Reads and broker registrations get an immediate response. A handler that modifies replicated state, such as key-value
configuration, returns a `Change` instead. A single worker task replicates each `Change` and then responds, so only one
is in flight at a time (docs/decisions/0003-pysyncobj-for-the-control-plane-only.md).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from namesrv.access import NamesrvAccess, Permission
from namesrv.config import Settings
from namesrv.health import NamesrvHealth
from namesrv.registry import Change, Registry
from namesrv.route_manager import EXPIRY_S, DeltaMismatch, Ignored, Registration, Rejected, RouteManager
from quorate.remoting.bodies import (
    DOWN_QUEUES_OF,
    GROUP_ADDRESS,
    WITH_DOWN_MEMBERS,
    WITH_LEADERS,
    DataVersion,
    GetBrokerMemberGroupResponseBody,
    KVTable,
    RegisterBrokerBody,
    TopicConfigSerializeWrapper,
    TopicList,
    TopicRouteData,
    decode_register_broker,
    decode_request,
    decode_settings_request,
    encode_body,
    encode_properties_text,
    encode_topic_route,
    register_body_crc,
)
from quorate.remoting.codes import (
    CONTROL_PLANE_STALE,
    MASTER_ID,
    ORDER_NAMESPACE,
    SYSTEM_TOPIC_TEMPLATE,
    VERSION_REGISTER_BODY,
    VERSION_STANDARD_JSON_ROUTE,
    VOLUMES_NAMESPACE,
    RequestCode,
    ResponseCode,
)
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.errors import BodyError, HeaderError
from quorate.remoting.headers import optional, require
from quorate.remoting.paging import AFTER, Page
from quorate.remoting.topic_versions import (
    DROP_MISSING,
    TAKES_PARTS,
    TOPICS_AFTER,
    TOPICS_GONE,
    TOPICS_SINCE,
    TOPICS_UNTIL,
    TOPICS_VERSION,
)
from quorate.runtime.health import CHECKS, verdicts_body
from quorate.runtime.logs import Logger

_VOLUME_CODES = (RequestCode.GET_KV_CONFIG, RequestCode.PUT_KV_CONFIG)
"""The requests that brokers send for `VOLUMES_NAMESPACE`."""


Handler = Callable[[Command, Connection], bytes | Change | None]
"""A request handler. It returns None if it responds later."""


class Processors:
    """Dispatches the requests of a name server to their handlers."""

    def __init__(
        self,
        routes: RouteManager,
        registry: Registry,
        access: NamesrvAccess,
        *,
        settings: Settings,
        save_settings: Callable[[Settings], None],
        now: Callable[[], float],
        log: Logger,
        health: NamesrvHealth,
    ) -> None:
        self._health = health
        self._routes = routes
        self._registry = registry
        self._access = access
        self.settings = settings
        self._save_settings = save_settings
        self._now = now
        self._log = log
        self._handlers: dict[int, tuple[Handler, Permission]] = {
            RequestCode.PUT_KV_CONFIG: (self._put_kv, Permission.UPDATE_CLUSTER),
            RequestCode.GET_KV_CONFIG: (self._get_kv, Permission.GET_CLUSTER),
            RequestCode.DELETE_KV_CONFIG: (self._delete_kv, Permission.UPDATE_CLUSTER),
            RequestCode.GET_KVLIST_BY_NAMESPACE: (self._list_kv, Permission.GET_CLUSTER),
            RequestCode.REGISTER_BROKER: (self._register_broker, Permission.NODE_OR_SUPER),
            RequestCode.UNREGISTER_BROKER: (self._unregister_broker, Permission.NODE_OR_SUPER),
            RequestCode.QUERY_DATA_VERSION: (self._query_data_version, Permission.NODE_OR_SUPER),
            RequestCode.BROKER_HEARTBEAT: (self._broker_heartbeat, Permission.NODE_OR_SUPER),
            RequestCode.GET_ROUTEINFO_BY_TOPIC: (self._route, Permission.ROUTES),
            RequestCode.GET_BROKER_CLUSTER_INFO: (self._cluster_info, Permission.ROUTES),
            RequestCode.GET_BROKER_MEMBER_GROUP: (self._member_group, Permission.GET_CLUSTER),
            RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: (self._all_topics, Permission.GET_CLUSTER),
            RequestCode.GET_TOPICS_BY_CLUSTER: (self._topics_of_cluster, Permission.GET_CLUSTER),
            RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS: (self._system_topics, Permission.GET_CLUSTER),
            RequestCode.GET_UNIT_TOPIC_LIST: (self._unit_topics, Permission.GET_CLUSTER),
            RequestCode.GET_HAS_UNIT_SUB_TOPIC_LIST: (self._unit_subscription_topics, Permission.GET_CLUSTER),
            RequestCode.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: (self._ununit_subscription_topics, Permission.GET_CLUSTER),
            RequestCode.DELETE_TOPIC_IN_NAMESRV: (self._delete_topic, Permission.DELETE_TOPIC),
            RequestCode.WIPE_WRITE_PERM_OF_BROKER: (self._wipe_write_perm, Permission.UPDATE_CLUSTER),
            RequestCode.ADD_WRITE_PERM_OF_BROKER: (self._add_write_perm, Permission.UPDATE_CLUSTER),
            RequestCode.GET_NAMESRV_CONFIG: (self._get_config, Permission.GET_CLUSTER),
            RequestCode.UPDATE_NAMESRV_CONFIG: (self._update_config, Permission.UPDATE_CLUSTER),
            RequestCode.NODE_CHALLENGE: (access.proofs.challenge, Permission.ANYONE),
            RequestCode.NODE_PROOF: (access.proofs.verify, Permission.ANYONE),
            RequestCode.ACCESS_FETCH_TABLE: (access.fetch_table, Permission.NODE),
            RequestCode.ACCESS_CHANGE_TABLE: (access.change_table, Permission.NODE),
            RequestCode.CONTROL_BACKUP: (access.backup, Permission.NODE_OR_SUPER),
            RequestCode.ACCESS_DESCRIBE: (access.describe, Permission.SUPER),
            RequestCode.NODE_HEALTH: (self._node_health, Permission.GET_CLUSTER),
        }
        self.requests = dict.fromkeys(self._handlers, 0)
        """The number of requests since startup, for each supported request code."""

    def handle(self, request: Command, connection: Connection) -> bytes | Change | None:
        """Handle one request. A forbidden, malformed or unsupported request gets an error response and never raises."""
        if request.code not in self._handlers:
            return encode_response(
                request,
                ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
                remark=f" request type {request.code} not supported",
            )
        self.requests[request.code] += 1
        handler, permission = self._handlers[request.code]
        if request.code in _VOLUME_CODES and request.ext.get("namespace") == VOLUMES_NAMESPACE:
            permission = Permission.NODE_OR_SUPER
        reason = self._access.check(permission, request, connection)
        if reason is not None:
            return encode_response(request, ResponseCode.NO_PERMISSION, remark=reason)
        try:
            return handler(request, connection)
        except (HeaderError, BodyError) as error:
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=str(error))

    def _node_health(self, request: Command, connection: Connection) -> bytes:
        body = verdicts_body({name: self._health.verdict(name) for name in CHECKS})
        return encode_response(request, ResponseCode.SUCCESS, body=body)

    # ------------------------------------------------------------------------------------------------------- KV config

    def _put_kv(self, request: Command, connection: Connection) -> Change:
        return self._change_kv(request, connection, "kv_put", ("namespace", "key", "value"))

    def _delete_kv(self, request: Command, connection: Connection) -> Change:
        return self._change_kv(request, connection, "kv_delete", ("namespace", "key"))

    def _change_kv(self, request: Command, connection: Connection, kind: str, fields: tuple[str, ...]) -> Change:
        values = [require(request.ext, name, str) for name in fields]
        audit = self._access.auditor(connection, f"{RequestCode(request.code).name} {values[0]} {values[1]}")

        def respond() -> bytes:
            audit()
            return encode_response(request, ResponseCode.SUCCESS)

        return Change((kind, *values), respond)

    def _get_kv(self, request: Command, connection: Connection) -> bytes:
        namespace = require(request.ext, "namespace", str)
        key = require(request.ext, "key", str)
        value = self._registry.state.kv.get(namespace, {}).get(key)
        if value is None:
            return encode_response(
                request,
                ResponseCode.QUERY_NOT_FOUND,
                {},
                remark=f"No config item, Namespace: {namespace} Key: {key}",
            )
        return encode_response(request, ResponseCode.SUCCESS, {"value": value})

    def _list_kv(self, request: Command, connection: Connection) -> bytes:
        namespace = require(request.ext, "namespace", str)
        table = self._registry.state.kv.get(namespace)
        if not table:
            return encode_response(
                request, ResponseCode.QUERY_NOT_FOUND, remark=f"No config item, Namespace: {namespace}"
            )
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(KVTable(table=table)))

    # --------------------------------------------------------------------------------------------------------- brokers

    def _register_broker(self, request: Command, connection: Connection) -> bytes:
        ext = request.ext
        body = bytes(request.body)
        expected_crc = optional(ext, "bodyCrc32", int, 0)
        if expected_crc and expected_crc != register_body_crc(body):
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark="crc32 not match")
        table = _registered_topics(request, body)
        timeout_ms = optional(ext, "heartbeatTimeoutMillis", int, 0)
        registration = Registration(
            cluster=require(ext, "clusterName", str),
            broker_name=require(ext, "brokerName", str),
            broker_id=require(ext, "brokerId", int),
            address=require(ext, "brokerAddr", str),
            connection=connection,
            topics=table.topic_config_table,
            data_version=table.data_version,
            ha_server_address=optional(ext, "haServerAddr", str, ""),
            expiry_s=timeout_ms / 1000 if timeout_ms > 0 else EXPIRY_S,
            enable_acting_master=optional(ext, "enableActingMaster", bool, False),
            zone_name=ext.get("__ZONE_NAME"),
            raft_term=optional(ext, "raftTerm", int, None),
            raft_group=ext.get("raftGroup"),
            group_address=ext.get(GROUP_ADDRESS) or None,
            topics_version=ext.get(TOPICS_VERSION),
            topics_since=ext.get(TOPICS_SINCE),
            topics_gone=[name for name in ext.get(TOPICS_GONE, "").split(",") if name],
            topics_after=ext.get(TOPICS_AFTER, ""),
            topics_until=ext.get(TOPICS_UNTIL),
        )
        if registration.broker_id < 0:
            raise HeaderError(f"the custom field <brokerId> is out of range: {registration.broker_id}")
        result = self._routes.register(
            registration,
            self._now(),
            drop_missing_topics=self.settings.delete_topic_with_broker_registration or DROP_MISSING in ext,
        )
        fields = {"broker": registration.broker_name, "id": registration.broker_id, "address": registration.address}
        if isinstance(result, Rejected):
            self._log.warning("registration rejected", reason=result.reason, **fields)
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=result.reason)
        if isinstance(result, DeltaMismatch):
            remark = "the name server has another topic version; send a full registration"
            return encode_response(
                request, ResponseCode.SYSTEM_ERROR, {TOPICS_VERSION: result.topics_version}, remark=remark
            )
        if isinstance(result, Ignored):
            self._log.info("registration ignored", reason=result.reason, **fields)
            return encode_response(request, ResponseCode.SUCCESS, {}, remark=result.reason)
        order = self._registry.state.kv.get(ORDER_NAMESPACE)
        response = b""
        if order and self.settings.return_order_topic_config_to_broker:
            response = encode_body(KVTable(table=order))
        response_ext = {"haServerAddr": result.ha_server_address, "masterAddr": result.master_address}
        if registration.topics_version is not None:
            response_ext[TOPICS_VERSION] = result.topics_version
        return encode_response(request, ResponseCode.SUCCESS, response_ext, response)

    def _unregister_broker(self, request: Command, connection: Connection) -> bytes:
        cluster = require(request.ext, "clusterName", str)
        address = require(request.ext, "brokerAddr", str)
        if self._routes.unregister(cluster, address):
            self._log.info("broker unregistered", cluster=cluster, address=address)
        return encode_response(request, ResponseCode.SUCCESS)

    def _query_data_version(self, request: Command, connection: Connection) -> bytes:
        ext = request.ext
        changed, held_version = self._routes.query_data_version(
            require(ext, "clusterName", str),
            require(ext, "brokerAddr", str),
            require(ext, "brokerName", str),
            require(ext, "brokerId", int),
            decode_request(request.body, DataVersion),
            self._now(),
        )
        body = encode_body(held_version) if held_version is not None else b""
        return encode_response(request, ResponseCode.SUCCESS, {"changed": changed, TAKES_PARTS: True}, body)

    def _broker_heartbeat(self, request: Command, connection: Connection) -> bytes:
        ext = request.ext
        timeout_ms = optional(ext, "heartbeatTimeoutMills", int, 0)
        self._routes.heartbeat(
            require(ext, "clusterName", str),
            require(ext, "brokerAddr", str),
            self._now(),
            timeout_ms / 1000 if timeout_ms > 0 else None,
        )
        return encode_response(request, ResponseCode.SUCCESS)

    # ---------------------------------------------------------------------------------------------------------- routes

    def _route(self, request: Command, connection: Connection) -> bytes:
        topic = require(request.ext, "topic", str)
        route = self._routes.route(topic) if WITH_LEADERS in request.ext else self._routes.balanced_route(topic)
        if route is None or (topic == SYSTEM_TOPIC_TEMPLATE and not _may_create_topics(route)):
            return encode_response(
                request,
                ResponseCode.TOPIC_NOT_EXIST,
                remark=f"No topic route info in name server for the topic: {topic}",
            )
        if DOWN_QUEUES_OF in request.ext:
            route.down_queues = self._routes.down_queues(require(request.ext, DOWN_QUEUES_OF, str))
        if WITH_DOWN_MEMBERS in request.ext:
            for broker in route.broker_datas:
                broker.down_addrs = self._routes.down_members(broker.broker_name, self._now())
        if self.settings.order_message_enable:
            route.order_topic_conf = self._registry.state.kv.get(ORDER_NAMESPACE, {}).get(topic)
        strict = request.version >= VERSION_STANDARD_JSON_ROUTE or optional(
            request.ext, "acceptStandardJsonOnly", bool, False
        )
        return encode_response(request, ResponseCode.SUCCESS, body=encode_topic_route(route, standard_json=strict))

    def _cluster_info(self, request: Command, connection: Connection) -> bytes:
        ext = {CONTROL_PLANE_STALE: "true"} if self._registry.stale else None  # for `status` and `doctor`
        return encode_response(request, ResponseCode.SUCCESS, ext, encode_body(self._routes.cluster_info()))

    def _member_group(self, request: Command, connection: Connection) -> bytes:
        group = self._routes.member_group(
            require(request.ext, "clusterName", str), require(request.ext, "brokerName", str)
        )
        body = encode_body(GetBrokerMemberGroupResponseBody(broker_member_group=group))
        return encode_response(request, ResponseCode.SUCCESS, body=body)

    def _topic_list(
        self, request: Command, enabled: bool, topics: Callable[[], Iterable[str]], broker_address: str | None = None
    ) -> bytes:
        if not enabled:
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark="disable")
        page = Page(request.ext.get(AFTER))
        names = list(page.take(topics()))
        page.count(sum(map(len, names)))
        body = encode_body(TopicList(topic_list=names, broker_addr=broker_address))
        return encode_response(request, ResponseCode.SUCCESS, page.fields, body)

    def _all_topics(self, request: Command, connection: Connection) -> bytes:
        topics = partial(self._routes.topics_after, request.ext.get(AFTER, ""))
        return self._topic_list(request, self.settings.enable_all_topic_list, topics)

    def _topics_of_cluster(self, request: Command, connection: Connection) -> bytes:
        cluster = require(request.ext, "cluster", str)
        return self._topic_list(
            request, self.settings.enable_topic_list, lambda: self._routes.topics_of_cluster(cluster)
        )

    def _system_topics(self, request: Command, connection: Connection) -> bytes:
        topics, address = self._routes.system_topics()
        return self._topic_list(request, True, lambda: sorted(topics), address)

    def _unit_topics(self, request: Command, connection: Connection) -> bytes:
        return self._topic_list(request, self.settings.enable_topic_list, self._routes.unit_topics)

    def _unit_subscription_topics(self, request: Command, connection: Connection) -> bytes:
        return self._topic_list(request, self.settings.enable_topic_list, self._routes.unit_subscription_topics)

    def _ununit_subscription_topics(self, request: Command, connection: Connection) -> bytes:
        return self._topic_list(request, self.settings.enable_topic_list, self._routes.ununit_subscription_topics)

    def _delete_topic(self, request: Command, connection: Connection) -> bytes:
        topic = require(request.ext, "topic", str)
        cluster = optional(request.ext, "clusterName", str, "")
        if self._routes.delete_topic(topic, cluster or None):
            self._log.info("topic deleted from routes", topic=topic, cluster=cluster or None, peer=connection.peer_text)
        self._access.auditor(connection, f"DELETE_TOPIC_IN_NAMESRV {topic}")()
        return encode_response(request, ResponseCode.SUCCESS)

    # ----------------------------------------------------------------------------------------------------- permissions

    def _wipe_write_perm(self, request: Command, connection: Connection) -> bytes | Change:
        broker = require(request.ext, "brokerName", str)
        count = self._routes.topic_count(broker)
        audit = self._access.auditor(connection, f"WIPE_WRITE_PERM_OF_BROKER {broker}")

        def respond() -> bytes:
            audit()
            self._log.warning("write permission wiped", broker=broker, topics=count, peer=connection.peer_text)
            return encode_response(request, ResponseCode.SUCCESS, {"wipeTopicCount": count})

        # A mistyped name must not stay in the control plane forever.
        if not count and broker not in self._registry.state.wiped:
            return respond()
        return Change(("wipe", broker), respond)

    def _add_write_perm(self, request: Command, connection: Connection) -> bytes | Change:
        broker = require(request.ext, "brokerName", str)
        audit = self._access.auditor(connection, f"ADD_WRITE_PERM_OF_BROKER {broker}")

        def respond() -> bytes:
            audit()
            count = self._routes.add_write_perm(broker)
            self._log.warning("write permission added", broker=broker, topics=count, peer=connection.peer_text)
            return encode_response(request, ResponseCode.SUCCESS, {"addTopicCount": count})

        if broker not in self._registry.state.wiped:
            return respond()
        return Change(("unwipe", broker), respond)

    # -------------------------------------------------------------------------------------------------------- settings

    def _get_config(self, request: Command, connection: Connection) -> bytes:
        return encode_response(request, ResponseCode.SUCCESS, body=encode_properties_text(self.settings.properties()))

    def _update_config(self, request: Command, connection: Connection) -> bytes:
        properties = decode_settings_request(request.body)
        if not properties:
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark="string2Properties error")
        blocked = self.settings.blocked(properties)
        if blocked:
            return encode_response(
                request,
                ResponseCode.NO_PERMISSION,
                remark=f"Can not update config in black list: {', '.join(blocked)}",
            )
        try:
            settings = self.settings.updated(properties)
            self._save_settings(settings)
        except ValueError as error:
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=str(error))
        except OSError as error:
            remark = f"cannot save the settings, so they are unchanged: {error.strerror}"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        self.settings = settings
        known = {name: value for name, value in properties.items() if name in settings.properties()}
        self._access.auditor(connection, f"UPDATE_NAMESRV_CONFIG {known}")()
        self._log.warning("settings changed", peer=connection.peer_text, **known)
        return encode_response(request, ResponseCode.SUCCESS)


def _registered_topics(request: Command, body: bytes) -> TopicConfigSerializeWrapper:
    if not body:
        return TopicConfigSerializeWrapper()
    if request.version < VERSION_REGISTER_BODY and body[:1] == b"{" and b"topicConfigSerializeWrapper" not in body:
        return decode_request(body, TopicConfigSerializeWrapper)
    try:
        registered: RegisterBrokerBody = decode_register_broker(body, version=request.version)
    except UnicodeDecodeError as error:
        raise BodyError(f"the registration is not UTF-8: {error}") from error
    return registered.topic_config_serialize_wrapper


def _may_create_topics(route: TopicRouteData) -> bool:
    """Return whether the route of TBW102, RocketMQ's template for auto-created topics, includes a master.

    Clients must not get this route without a master, because a RocketMQ producer copies it for a new topic and never
    refreshes the copy.
    """
    return any(MASTER_ID in broker.broker_addrs for broker in route.broker_datas)
