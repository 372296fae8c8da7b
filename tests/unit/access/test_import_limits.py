"""A `plain_acl.yml` that expands beyond what a cluster can store is rejected before its rules are built."""

from __future__ import annotations

import pytest

from quorate.access import import_file


def with_aliases(accounts: int, perms: str) -> bytes:
    lines = [f"accounts:\n- {{accessKey: first, secretKey: '12345678', topicPerms: &perms [{perms}]}}"]
    lines += [f"- {{accessKey: user{n}, secretKey: '12345678', topicPerms: *perms}}" for n in range(accounts)]
    return "\n".join(lines).encode()


@pytest.mark.parametrize(
    "data",
    [
        with_aliases(100, ",".join(f"t{number}=PUB" for number in range(1000))),
        with_aliases(100, "t" * 30_000 + "=PUB"),
        b"accounts: &all [*all]",
        b"accounts: &a {k: *a}",
    ],
    ids=["entries", "text", "list cycle", "mapping cycle"],
)
def test_aliases_count_as_what_they_refer_to(data, monkeypatch):
    monkeypatch.delattr(import_file, "rules_of_account")
    with pytest.raises(ValueError, match="with its aliases expanded"):
        import_file.parse_import(data)


def test_a_modest_use_of_aliases_is_accepted():
    users = import_file.parse_import(with_aliases(100, "a=PUB,b=SUB")).export.users
    assert [len(user.rules) for user in users] == [2] * 101
