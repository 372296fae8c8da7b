"""`quorate group` and `quorate dlq` as typed, against a broker in this process."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import ANY

import pytest
import trio
from click.testing import CliRunner, Result

import quorate
from quorate.cli.main import cli
from tests.support.client.timeouts import raise_timeouts
from tests.support.client.whole_cluster import whole_cluster

Command = Callable[..., Awaitable[Result]]


@pytest.fixture(autouse=True)
def _patient_client(monkeypatch: pytest.MonkeyPatch) -> None:
    raise_timeouts(monkeypatch)


@asynccontextmanager
async def commands(folder: Path) -> AsyncIterator[tuple[quorate.Client, Command]]:
    """A client with a topic of two queues, six messages in it, and the command."""
    async with whole_cluster(folder) as (mq, namesrv, _):
        await mq.admin.create_topic("orders", queues=2)
        for number in range(6):
            queue = quorate.MessageQueue("orders", "broker-a", number % 2)
            await mq.send("orders", f"{number}" if number else b"\xff", key=f"k{number}", queue=queue)

        async def command(*arguments: str, answer: str | None = None) -> Result:
            typed = [*arguments, "--namesrv", namesrv]
            return await trio.to_thread.run_sync(lambda: CliRunner().invoke(cli, typed, input=answer))

        yield mq, command


async def give_up(mq: quorate.Client, count: int) -> None:
    async with mq.subscribe("orders", group="billing", start="first") as inbox:
        for _ in range(count):
            message = await inbox.receive()
            assert message is not None
            await inbox.send_back(message, -1)


async def test_a_group_is_listed_described_and_moved(tmp_path: Path) -> None:
    async with commands(tmp_path) as (mq, command):
        assert "no consumer groups yet" in (await command("group", "list")).stdout
        await give_up(mq, 4)
        (row,) = json.loads((await command("group", "list", "--json")).stdout)
        assert row.pop("expired_since_ms") > 0
        assert row.pop("paused") is False
        assert row == {"group": "billing", "members": 0, "lag": 2, "retries": 0, "dead_letters": 4, "expired": 0}
        assert "billing" in (await command("group", "list")).stdout

        described = json.loads((await command("group", "describe", "billing", "--json")).stdout)
        assert (described["lag"], described["members"]) == (2, [])
        assert sum(queue["lag"] for queue in described["queues"]) == 2
        assert "no members are connected\nlag 2\n" in (await command("group", "describe", "billing")).stdout

        reset = ("group", "reset", "billing", "orders", "--to")
        shown = await command(*reset, "earliest", "--preview", "--json")
        assert sum(queue["repeated"] for queue in json.loads(shown.stdout)) == 4
        refused = await command(*reset, "earliest")
        assert (refused.exit_code, "pass --yes" in refused.stderr) == (2, True)
        assert (await mq.admin.describe_group("billing")).lag == 2, "so far nothing was changed"
        moved = await command(*reset, "0=1", "--to", "broker-a/1=9", "--yes")
        assert "broker-a/1 has no offset 9: it ends at 3" in moved.stdout
        assert (await mq.admin.describe_group("billing")).lag == 2
        assert (await command(*reset, "1h", "--yes", "--json")).exit_code == 0
        assert (await mq.admin.describe_group("billing")).lag == 6


async def test_dead_letters_are_listed_shown_and_sent_again(tmp_path: Path) -> None:
    async with commands(tmp_path) as (mq, command):
        await give_up(mq, 6)
        rows = json.loads((await command("dlq", "list", "billing", "--json")).stdout)
        assert len(rows) == 6
        binary = next(row for row in rows if row["keys"] == ["k0"])
        assert (binary["body_hex"], binary["reconsume_times"], binary["sent_again"]) == ("ff", 1, False)
        page = (await command("dlq", "list", "billing", "--limit", "2")).stdout
        assert f"add --after {rows[1]['message_id']}" in page
        rest = await command("dlq", "list", "billing", "--after", rows[1]["message_id"], "--json")
        assert json.loads(rest.stdout) == rows[2:]

        one = rows[3]
        shown = (await command("dlq", "show", "billing", one["message_id"])).stdout
        assert one["message_id"] in shown
        assert shown.endswith(f"\n\n{one['body']}\n")
        assert "resent 1 dead letter " in (await command("dlq", "resend", "billing", one["message_id"])).stdout
        assert "nothing to resend" in (await command("dlq", "resend", "billing", one["message_id"])).stdout

        assert (await command("dlq", "resend", "billing", "--key", "k0")).exit_code == 2, "nobody can be asked"
        sent = await command("dlq", "resend", "billing", "--key", "k0", "--since", "1h", "--yes", "--json")
        assert json.loads(sent.stdout) == {"group": "billing", "sent": 1}
        unsent = json.loads((await command("dlq", "list", "billing", "--unsent", "--json")).stdout)
        assert len(unsent) == 4
        assert (await mq.admin.describe_group("billing")).retries == 2


async def test_mistakes_get_a_one_line_error(tmp_path: Path) -> None:
    async with commands(tmp_path) as (mq, command):
        await mq.admin.create_group("billing")
        moved = ("group", "reset", "billing", "orders", "--yes", "--to")
        for arguments, code, text in (
            (("group", "describe", "biling"), 1, 'no consumer group "biling"; did you mean billing?'),
            (("dlq", "list", "biling"), 1, 'no consumer group "biling"; did you mean billing?'),
            (("dlq", "show", "billing", "7F00"), 1, 'no dead letter with the message id "7F00"'),
            (("dlq", "resend", "billing", "7F00", "--key", "k"), 2, "give either message IDs or filters"),
            (("group", "reset", "billing", "order", "--to", "latest", "--yes"), 1, "no name server knows topic order"),
            (
                (*moved, "7=1"),
                2,
                "queue 7 is unknown or ambiguous; the queues are broker-a/0",
            ),
            ((*moved, "0=x"), 2, "'0=x' is not QUEUE=OFFSET"),
            ((*moved, "soon"), 2, "'soon' is not a valid time"),
        ):
            result = await command(*arguments)
            assert (result.exit_code, text in result.stderr) == (code, True), result.output
            assert len(result.stderr.strip().splitlines()) <= 4


async def test_a_group_keeps_the_settings_that_are_not_given(tmp_path: Path) -> None:
    async with commands(tmp_path) as (mq, command):
        await mq.admin.create_group("billing", retry_queues=2)
        assert (await command("group", "create", "billing", "--ordered")).exit_code == 0
        changed = await command("group", "create", "billing", "--max-retries", "3", "--json")
        assert json.loads(changed.stdout) == {"group": "billing", "ordered": True, "max_retries": 3}
        config = await mq.admin.group_config("billing")
        assert (config.consume_message_orderly, config.retry_max_times, config.retry_queue_nums) == (True, 3, 2)
        assert (await command("group", "create", "new")).stdout == "group new, unordered, at most 16 retries\n"


async def test_a_topic_gets_a_type_and_keeps_it(tmp_path: Path) -> None:
    async with commands(tmp_path) as (_, command):

        async def described() -> object:
            return json.loads((await command("topic", "describe", "orders", "--json")).stdout)

        assert await described() == {"topic": "orders", "queues": 2, "type": "mixed", "bytes": ANY}
        assert (await command("topic", "create", "orders", "--type", "fifo")).exit_code == 0
        assert await described() == {"topic": "orders", "queues": 2, "type": "fifo", "bytes": ANY}
        assert (await command("topic", "create", "orders", "--queues", "3")).exit_code == 0
        for name, reason in (("lite", "no lite topics"), ("loud", "use one of mixed, normal")):
            rejected = await command("topic", "create", "orders", "--type", name)
            assert rejected.exit_code != 0 and reason in rejected.output
        assert await described() == {"topic": "orders", "queues": 3, "type": "fifo", "bytes": ANY}


async def test_a_group_is_deleted_after_a_preview(tmp_path: Path) -> None:
    async with commands(tmp_path) as (mq, command):
        await give_up(mq, 4)
        assert json.loads((await command("group", "delete", "billing", "--preview", "--json")).stdout) == {
            "group": "billing",
            "members": 0,
            "topics": [{"topic": "orders", "offsets": 2, "lag": 2}],
            "retries": 0,
            "dead_letters": 4,
            "deleted": False,
        }
        unconfirmed = await command("group", "delete", "billing")
        assert (unconfirmed.exit_code, "dead letters kept: 4" in unconfirmed.stdout) == (2, True)
        assert (await command("group", "delete", "TOOLS_CONSUMER", "--yes")).exit_code == 2
        async with mq.subscribe("orders", group="billing") as inbox:
            assert await inbox.receive() is not None
            assert "has connected members" in (await command("group", "delete", "billing", "--yes")).stderr
        assert [each.group for each in await mq.admin.groups()] == ["billing"]
        assert "deleted group billing" in (await command("group", "delete", "billing", "--yes", "--force")).stdout
        assert await mq.admin.groups() == [] and await mq.admin.groups_of_topic("orders") == []
        assert "no consumer group" in (await command("group", "delete", "billing", "--yes")).stderr
        assert len((await command("consume", "%DLQ%billing")).stdout.splitlines()) == 4
