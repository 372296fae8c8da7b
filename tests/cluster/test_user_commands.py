"""`quorate user` and `quorate acl` on a cluster that `quorate up --secure` has started."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli import invoke
from tests.support.cluster.harness import cluster

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(200)]


def test_a_user_s_life(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with cluster(tmp_path / "data", secure=True) as running:

        def admin(line: str, exit_code: int = 0, stdin: str | None = None) -> Any:
            result = invoke(*line.split(), "--data", str(running.data), "--json", stdin=stdin)
            assert result.exit_code == exit_code, result.output
            return json.loads(result.stdout or result.stderr)

        def send(credentials: str) -> str:
            result = invoke("produce", "orders", "x", "-n", running.namesrv, "--credentials", credentials)
            return result.stderr if result.exit_code else "sent"

        assert "secret_key" not in admin("user create shop --produce orders --out shop.toml")
        assert Path("shop.toml").stat().st_mode & 0o777 == 0o600
        assert send("shop.toml") == "sent"
        admin("acl deny shop Topic:orders Pub")
        assert admin("acl check shop Pub Topic:orders", 5)["rule"]["decision"] == "Deny"
        assert "access denied" in send("shop.toml")
        assert admin("acl revoke shop Topic:orders")["changed"]
        assert admin("acl grant shop Topic:orders pub,get")["actions"] == ["Pub", "Get"]
        assert not admin("user disable shop")["enabled"]
        assert "disabled" in send("shop.toml")
        admin("user enable shop")
        admin("user rotate shop --secret-stdin --out new.toml", stdin="0123456\r\n")
        assert 'secret_key = "0123456"' in Path("new.toml").read_text()
        assert "secret key is wrong" in send("shop.toml")
        assert sum(node["totals"]["rejected"] for node in admin("acl audit")) == 3
        admin("acl export --secrets --out all.json")
        admin("user delete shop --yes")
        assert "no user shop" in admin("user show shop", 1)["error"]
        assert admin("acl import all.json")["created"] == ["shop"]
        assert send("new.toml") == "sent"
        assert [rule["resource"] for rule in admin("acl list")] == ["Topic:orders"]
        assert admin("user update shop --super")["super"]
        Path("plain_acl.yml").write_text("globalWhiteRemoteAddresses: [10.1.*.*]\naccounts:\n")
        assert "--source 10.1.0.0/16" in invoke("acl", "import", "plain_acl.yml", "--data", str(running.data)).stdout
