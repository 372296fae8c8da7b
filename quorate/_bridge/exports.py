"""The public names that are the same in `quorate`, `quorate.aio` and `quorate.blocking`."""

from quorate._admin.dead_letters import DeadLetter
from quorate._admin.group_progress import DelayedKey, GroupLag, GroupProgress
from quorate._admin.groups import GroupDescription, GroupMember, GroupQueue, GroupSummary, OffsetReset
from quorate._produce.receipt import SendReceipt
from quorate._produce.transactions import Transaction
from quorate._session.filters import Sql
from quorate.access.credentials import Credentials
from quorate.errors import (
    AccessDenied,
    CertificateError,
    FlushFailed,
    InvalidArgument,
    NoGroup,
    NoReply,
    NoRoute,
    NoTopic,
    NoUser,
    PullFailed,
    QuorateError,
    RequestRefused,
    SendFailed,
    SendRefused,
    Unavailable,
)
from quorate.hooks import Hooks
from quorate.producer import by_key
from quorate.pull import PullResult
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.message import Message, MessageExt, MessageQueue

__all__ = [
    "AccessDenied",
    "CertificateError",
    "Credentials",
    "DeadLetter",
    "DelayedKey",
    "FlushFailed",
    "GroupDescription",
    "GroupLag",
    "GroupMember",
    "GroupProgress",
    "GroupQueue",
    "GroupSummary",
    "Hooks",
    "InvalidArgument",
    "Message",
    "MessageExt",
    "MessageQueue",
    "NoGroup",
    "NoReply",
    "NoRoute",
    "NoTopic",
    "NoUser",
    "OffsetReset",
    "PullFailed",
    "PullResult",
    "QuorateError",
    "RequestRefused",
    "SendFailed",
    "SendReceipt",
    "SendRefused",
    "Sql",
    "SubscriptionGroupConfig",
    "Transaction",
    "Unavailable",
    "by_key",
]

PUBLIC_NAMES = sorted(
    [
        *__all__,
        "Admin",
        "Client",
        "Inbox",
        "PendingReceipt",
        "PullConsumer",
        "ReceivedMessage",
        "TransactionProducer",
        "connect",
    ]
)
"""The `__all__` of `quorate.aio` and `quorate.blocking`: these re-exports plus their own definitions."""
