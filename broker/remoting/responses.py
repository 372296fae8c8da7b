"""Maps the broker's failures to RocketMQ response codes, and sends deferred responses."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol

from broker.service import LOG_FAILURES, Callback, Caller, Done, ErrorCode, Failure
from broker.shares import text_bytes, user_of
from broker.steps import PART_ROWS, Steps, by_weight
from quorate.remoting.bodies import decode_request, from_plain, parse_request
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.errors import BodyError
from quorate.remoting.fast_responses import format_success_responses
from quorate.remoting.lenient import read_rows
from quorate.remoting.outbox import Stored
from quorate.runtime.collector import uncollected
from quorate.runtime.env import Buffer

if TYPE_CHECKING:
    from broker.jobs import Jobs
    from broker.loop import NodeLoop


_ROW_BYTES: Final = 32
"""So much of a paused request counts as one row."""
_FIELD_BYTES: Final = 128
_ONE_STEP_BYTES: Final = 32 * 1024

RESPONSE_CODES: Final[dict[ErrorCode, ResponseCode]] = {
    ErrorCode.FAILED: ResponseCode.SYSTEM_ERROR,
    ErrorCode.INTERNAL: ResponseCode.SYSTEM_ERROR,
    ErrorCode.INVALID_OPERATION: ResponseCode.ILLEGAL_OPERATION,
    ErrorCode.INVALID_ARGUMENT: ResponseCode.INVALID_PARAMETER,
    ErrorCode.INVALID_MESSAGE: ResponseCode.MESSAGE_ILLEGAL,
    ErrorCode.BODY_TOO_LARGE: ResponseCode.MESSAGE_ILLEGAL,
    ErrorCode.WRONG_MESSAGE_TYPE: ResponseCode.MESSAGE_ILLEGAL,
    ErrorCode.INVALID_DELAY: ResponseCode.MESSAGE_ILLEGAL,
    ErrorCode.INVALID_TRANSACTION: ResponseCode.SYSTEM_ERROR,
    ErrorCode.INVALID_FILTER: ResponseCode.SUBSCRIPTION_PARSE_FAILED,
    ErrorCode.FORBIDDEN: ResponseCode.NO_PERMISSION,
    ErrorCode.TOPIC_NOT_FOUND: ResponseCode.TOPIC_NOT_EXIST,
    ErrorCode.GROUP_NOT_FOUND: ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    ErrorCode.MESSAGE_NOT_FOUND: ResponseCode.NO_MESSAGE,
    ErrorCode.OFFSET_NOT_FOUND: ResponseCode.QUERY_NOT_FOUND,
    ErrorCode.SUBSCRIPTION_NOT_FOUND: ResponseCode.SUBSCRIPTION_NOT_EXIST,
    ErrorCode.SUBSCRIPTION_OUTDATED: ResponseCode.SUBSCRIPTION_NOT_LATEST,
    ErrorCode.FILTER_NOT_FOUND: ResponseCode.FILTER_DATA_NOT_EXIST,
    ErrorCode.FILTER_OUTDATED: ResponseCode.FILTER_DATA_NOT_LATEST,
    ErrorCode.TOO_MANY_POLLS: ResponseCode.POLLING_FULL,
    ErrorCode.OVERLOADED: ResponseCode.SYSTEM_BUSY,
    ErrorCode.NOT_SUPPORTED: ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
    ErrorCode.UNAVAILABLE: ResponseCode.SERVICE_NOT_AVAILABLE,
    ErrorCode.NOT_LEADER: ResponseCode.SERVICE_NOT_AVAILABLE,
    ErrorCode.DISK_FULL: ResponseCode.SERVICE_NOT_AVAILABLE,
    ErrorCode.OUTCOME_UNKNOWN: ResponseCode.SYSTEM_ERROR,
}


class Client(Caller, Protocol):
    """The recipient of a response: a client connected to this node, or a client whose request was forwarded here."""

    @property
    def closed_reason(self) -> str | None: ...

    def write(self, data: Buffer) -> None:
        """Queue one whole response."""

    def flush(self) -> None:
        """Send the queued responses."""


class DirectClient(Client, Protocol):
    """A client that is connected to this node. See `quorate.remoting.connection.Connection` for the methods."""

    user: str

    @property
    def outbox_bytes(self) -> int: ...

    @property
    def has_time_slice(self) -> bool: ...

    @property
    def has_memory(self) -> bool: ...

    def write_stored(self, part: Stored) -> None: ...

    def enable_fast_path(self, pulls: Any = None) -> None: ...

    def pause(self, seconds: float) -> None: ...

    def keep_open(self, unreachable_s: float | None) -> None: ...


def failure_response(request: Command, failure: Failure, fields: Mapping[str, object] | None = None) -> bytes:
    """Encode the response to a request that failed. `fields` holds optional header fields (extFields)."""
    return encode_response(request, RESPONSE_CODES[failure.code], fields, remark=failure.message)


def service_failure_response(request: Command, failure: Failure, fields: Mapping[str, object] | None = None) -> bytes:
    """Encode the error response for a `failure` that one of the broker's services reported.

    `fields` holds optional header fields (extFields). They are omitted for Raft log failures and internal errors.
    """
    is_rejection = failure not in LOG_FAILURES and failure.code not in (ErrorCode.INTERNAL, ErrorCode.DISK_FULL)
    return failure_response(request, failure, fields if is_rejection else {})


def respond_later(loop: NodeLoop, request: Command, conn: Client, response: bytes) -> None:
    """Send a response after the request's handler has returned.

    The response is only queued here. It is flushed when the broker finishes its current work: a socket read, an
    iteration of the Raft loop, or a background job.
    """
    if not request.is_oneway:
        conn.write(response)
        loop.flush_later(conn)


def respond_when_done(loop: NodeLoop, request: Command, conn: Client) -> Done:
    """Return a completion callback for an operation that has no result value.

    The callback responds to `request` with success, or with the failure that it receives.
    """

    def done(failure: Failure | None) -> None:
        if failure is None:
            respond_later(loop, request, conn, encode_response(request, ResponseCode.SUCCESS))
        else:
            respond_later(loop, request, conn, service_failure_response(request, failure))

    return done


def respond_to_all_when_done(loop: NodeLoop, opaques: list[int], conn: Client) -> Done:
    """Like `respond_when_done`, for several requests that share one operation.

    `opaques` holds their request ids. The requests must have JSON headers, and must not be one-way.
    """

    def done(failure: Failure | None) -> None:
        if failure is None:
            responses = format_success_responses(opaques)
        else:
            responses = [service_failure_response(Command(0, opaque), failure) for opaque in opaques]
        conn.write(b"".join(responses))
        loop.flush_later(conn)

    return done


def respond_with[R](
    loop: NodeLoop,
    request: Command,
    conn: Client,
    encode: Callable[[R], bytes],
    rejection_fields: Mapping[str, object] | None = None,
) -> Callback[R]:
    """Return a completion callback that responds to `request` with `encode(result)`.

    If the callback receives a failure, it sends an error response instead. `rejection_fields` are the header fields for
    that response (see `service_failure_response`).
    """

    def done(result: R | Failure) -> None:
        if isinstance(result, Failure):
            respond_later(loop, request, conn, service_failure_response(request, result, rejection_fields))
            return
        with loop.failures.request(request.code, conn.peer_text, failed):
            respond_later(loop, request, conn, encode(result))

    def failed(description: str) -> None:
        respond_later(loop, request, conn, failure_response(request, Failure(ErrorCode.INTERNAL, description), {}))

    return done


def memory_of(request: Command) -> int:
    """Return the most bytes that a decoded request keeps. Its header can take many times its size on the wire."""
    texts = "".join([request.language, request.remark or "", *request.ext, *request.ext.values()])
    return len(request.body) + text_bytes(texts) + _FIELD_BYTES * len(request.ext)


def respond_in_steps[R](
    loop: NodeLoop,
    request: Command,
    conn: Client,
    steps: Steps[R | Failure],
    encode: Callable[[R], bytes],
    rows: int = 0,
) -> None:
    """Like `respond_with`, for the result of `steps`, which keep `rows` in memory besides the request."""
    loop.steps.start(
        conn, steps, respond_with(loop, request, conn, encode, {}), rows + memory_of(request) // _ROW_BYTES
    )


def body_of[R](request: Command, kind: type[R]) -> R:
    """Decode a body that the check of rights and the handler share, so neither may modify it. Raises BodyError."""
    body: R = _decode_once(bytes(request.body), kind)
    return body


_decode_once: Final[Callable[[bytes, Any], Any]] = lru_cache(maxsize=1)(decode_request)


def body_in_steps[R](request: Command, kind: type[R]) -> Steps[R | Failure]:
    """Like `decode_request`, with pauses if the body is long."""
    try:
        if len(request.body) <= _ONE_STEP_BYTES:
            return decode_request(request.body, kind)
        yield None
        with uncollected():
            plain = parse_request(request.body, kind)
        yield None
        for _values, pause in by_weight(read_rows(plain, kind), int, 2 * PART_ROWS):
            yield from pause
        return from_plain(plain, kind)
    except BodyError as error:
        return Failure(ErrorCode.FAILED, str(error))


def respond_when_logged(loop: NodeLoop, request: Command, conn: Client) -> Done:
    """Return a completion callback for a Raft proposal.

    The callback responds to `request` with success once the entry is committed, or with the failure that it receives.
    """

    def done(failure: Failure | None) -> None:
        if failure is None:
            response = encode_response(request, ResponseCode.SUCCESS)
        else:
            response = failure_response(request, failure, {})
        respond_later(loop, request, conn, response)

    return done


def start_job(
    jobs: Jobs, job: Callable[..., Awaitable[bytes | None]], request: Command, conn: Client, *args: Any, nbytes: int = 0
) -> bool:
    """Run `job(request, conn, *args)` in the background, and send the response that it returns, if any.

    `nbytes` is the memory of `args`. Return False if no job can start: the handler should respond with SYSTEM_BUSY.
    """

    def respond(response: bytes | None) -> None:
        if response is not None and not request.is_oneway:
            conn.write(response)
        conn.flush()  # also sends rejections that were written while the job ran

    async def run() -> None:
        respond(await job(request, conn, *args))

    return jobs.start(
        run,
        lambda failure: respond(failure_response(request, failure, {})),
        conn.peer_text,
        request.code,
        memory_of(request) + nbytes,
        user=user_of(conn.principal),
    )
