"""What must not be left in finished code: wide excepts, long functions, stubs and unbounded channels."""

from __future__ import annotations

import ast

import pytest

from tests.support.trees import Module, parse, product_modules

WIDE = frozenset({"Exception", "BaseException"})

# Functions that catch everything on purpose, by name, with the reason.
WIDE_ON_PURPOSE = {
    "_call_listener": "calls the user's code, and has the broker ask again",
    "_call_readers": "raises it in the task whose reader has failed",
    "_call_selector": "calls the user's code, and tells whoever waits for the message",
    "_contain": "raises it again inside a failure boundary, which it builds only then",
    "_in_context": "throws it into the coroutine that it runs",
    "_rebalance_forever": "calls the user's strategy, and raises it in the task of the `subscribe` block",
    "_run_program": "raises it later, outside the simulation",
    "_send_part": "tells whoever waits for the messages",
    "admit": "calls the user's code, and raises it later, where the message is handled",
    "background_nursery": "raises it later, without the group that its nursery would put around it",
    "call_each": "is a failure boundary",
    "guarded": "calls a hook of the user's, whose errors change nothing",
    "hold_open": "raises it later, in the thread that has entered the context",
    "keep_running": "judges whatever a simulated node ends with",
    "call_handler": "calls the user's code, and decides the fate of its messages whatever that raised",
    "rejecting_on_error": "is the failure boundary of one message in a Celery worker",
    "run_and_report": "raises it in the task that waits for the greenlet",
    "run_loop": "raises it later, in the threads that wait for the loop",
    "serve_call": "raises it in the thread of the caller",
    "run_trio": "re-raises it in the calling thread",
    "run_until_left": "raises it in the task of the `subscribe` block",
    "watch": "reports whatever a wrong program does to the simulator",
    "work_in_thread": "raises it later, in the thread that runs the handlers",
}

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
FUNCTION_LINES = 80


def _handler_faults(node: ast.ExceptHandler) -> str | None:
    caught = node.type.elts if isinstance(node.type, ast.Tuple) else [node.type]
    names = {item.id if isinstance(item, ast.Name) else getattr(item, "attr", "") for item in caught}
    if "Cancelled" in names and not isinstance(node.body[0], ast.Raise):
        return "Cancelled is trio's own; never catch it"
    if not names & WIDE:
        return None
    if isinstance(node.body[-1], ast.Raise):
        return None  # it cleans up or gives the error a better name, and raises it again
    return f"a wide except ({', '.join(sorted(names & WIDE))}); name what is caught"


def _is_infinite(node: ast.expr) -> bool:
    return any(
        (isinstance(part, ast.Attribute) and part.attr == "inf")
        or (isinstance(part, ast.Name) and part.id == "inf")
        or (isinstance(part, ast.Constant) and part.value in ("inf", "Infinity"))
        for part in ast.walk(node)
    )


def faults_of(module: Module) -> list[str]:
    """Everything untidy in one module."""
    found: list[tuple[int, str]] = []
    on_purpose = {
        handler
        for node in module.nodes
        if isinstance(node, FUNCTIONS) and node.name in WIDE_ON_PURPOSE
        for handler in ast.walk(node)
    }
    for node in module.nodes:
        if isinstance(node, ast.ExceptHandler):
            fault = _handler_faults(node)
            if fault and node not in on_purpose:
                found.append((node.lineno, fault))
        elif isinstance(node, FUNCTIONS):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES:
                found.append((node.lineno, f"{node.name} has {lines} lines"))
        elif isinstance(node, ast.Call):
            called = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            values = [*node.args, *(word.value for word in node.keywords)]
            if called in ("open_memory_channel", "CapacityLimiter", "Semaphore") and any(map(_is_infinite, values)):
                found.append((node.lineno, "an unbounded channel; give it a number with a name"))
        elif isinstance(node, (ast.Name, ast.Attribute)):
            name = node.id if isinstance(node, ast.Name) else node.attr
            if name == "NotImplementedError":
                found.append((node.lineno, "not implemented"))
    return [f"{module.path}:{line}: {fault}" for line, fault in found]


def test_the_product_is_tidy() -> None:
    faults = [fault for module in product_modules() for fault in faults_of(module)]
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    "text",
    [
        "try:\n    f()\nexcept Exception:\n    if log():\n        raise",
        "try:\n    f()\nexcept (ValueError, Exception) as error:\n    log(error)",
        "try:\n    f()\nexcept BaseException:\n    log()",
        "try:\n    f()\nexcept trio.Cancelled:\n    log()\n    raise",
        "trio.open_memory_channel(math.inf)",
        "trio.open_memory_channel(float('inf'))",
        "raise NotImplementedError",
        "def f():\n" + "    g()\n" * 80,
    ],
)
def test_an_untidy_line_is_found(text: str) -> None:
    assert len(faults_of(parse(text, "broker.node"))) == 1


@pytest.mark.parametrize(
    "text",
    [
        "try:\n    f()\nexcept BaseException:\n    close()\n    raise",
        "try:\n    f()\nexcept Exception as error:\n    raise Better() from error",
        "try:\n    f()\nexcept trio.Cancelled:\n    raise",
        "try:\n    f()\nexcept* (OSError, ValueError):\n    log()",
        "trio.open_memory_channel(limit)",
        "never = math.inf",
        "def f():\n" + "    g()\n" * 79,
    ],
)
def test_a_tidy_line_is_accepted(text: str) -> None:
    assert not faults_of(parse(text, "broker.node"))
