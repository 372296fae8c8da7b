"""Each problem of a raft group is found and named, with what to do about it."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve, fields_dict

from quorate.cluster.config import GroupSection, default_text, parse, promise_of
from quorate.cluster.doctor import Finding, check_config, check_group, check_group_address, check_machine
from quorate.cluster.raft_groups import GroupView, NodeView

CONFIG = parse(default_text(), "built-in default")


def node(number: int, *, leads: bool = False, **changes: Any) -> NodeView:
    report: dict[str, Any] = {
        "node_id": f"n{number}",
        "role": "leader" if leads else "follower",
        "ready": leads,
        "term": 3,
        "last_index": 1200,
        "commit_index": 1200,
        "members": ["n0", "n1", "n2"],
        "learners": [],
        "recovering": False,
        "state": "serving",
        "flush": "async",
        "disk_ok": True,
        "disk_usage": 0.5,
        "disk_watermarks": [0.75, 0.85, 0.90],
        "is_disk_slow": False,
        "vip_port": 10909,
        "loop_saturation": 0.1,
        "connected": {},
        "lag_bytes": {},
        "lag_seconds": {},
        **changes,
    }
    return NodeView(f"127.0.0.1:{number}", "broker-a", report)


def silent(number: int) -> NodeView:
    return NodeView(f"127.0.0.1:{number}", "broker-a", None, "connection refused")


def findings(*nodes: NodeView) -> list[Finding]:
    return list(check_group(GroupView("broker-a", nodes), CONFIG.groups[0]))


def troubles(*nodes: NodeView) -> list[Finding]:
    return [finding for finding in findings(*nodes) if finding.level != "ok"]


def test_a_healthy_group_has_only_good_findings() -> None:
    found = findings(node(0, leads=True), node(1), node(2))
    assert {finding.level for finding in found} == {"ok"}
    assert "n0 is the leader in term 3" in found[0].text


def test_a_group_without_a_responding_node_is_one_bad_finding() -> None:
    assert [finding.level for finding in troubles(silent(0), silent(1), silent(2))] == ["bad"]


def test_one_silent_node_is_a_warning_while_a_leader_leads() -> None:
    (found,) = troubles(node(0, leads=True), node(1), silent(2))
    assert found.level == "warning"
    assert "connection refused" in found.text


def test_a_minority_waits_for_the_others() -> None:
    found = troubles(node(0), silent(1), silent(2))
    assert "1 of 3 voters respond, 2 are needed" in found[0].text
    assert {finding.level for finding in found} == {"bad"}


def test_recovering_voters_need_all_members_and_the_remedy_is_named() -> None:
    found = troubles(node(0, recovering=True), node(1), silent(2))
    assert "all of n0 n1 n2 must respond" in found[0].text
    assert "quorate raft recover broker-a/n0 --accept-loss" in found[0].next_step


def test_nodes_that_repair_their_logs_are_reported_as_unable_to_lead() -> None:
    mended: dict[str, Any] = {"state": "repairing", "waits_for": "entry 24"}
    nobody = troubles(*(node(number, **mended, members=[]) for number in range(3)))
    assert "no node has its log open (n0 is repairing, n1 is repairing, n2 is repairing)" in nobody[0].text
    most = troubles(node(0), node(1, **mended), node(2, **mended))
    assert "2 of 3 voters are needed, and the log of n1 n2 is not available yet" in most[0].text
    assert "waiting for entry 24" in most[1].text


def test_a_running_non_member_is_named_with_the_command_to_add_it() -> None:
    (found, *_) = troubles(node(0, leads=True), node(1), node(2), node(3))
    assert (found.about, found.level) == ("broker-a/n3", "warning")
    assert "is not a member of the group" in found.text
    assert "quorate raft add-node broker-a/n3 --peer" in found.next_step


def test_the_durability_guarantee_follows_the_members() -> None:
    five: dict[str, Any] = {"members": ["n0", "n1", "n2", "n3", "n4"]}
    texts = [finding.text for finding in findings(node(0, leads=True, **five), node(1), node(2))]
    assert any(
        text.startswith('now 5 voters: flush = "async": acknowledged messages') and "3 of 5" in text for text in texts
    )


def test_a_power_loss_says_what_may_be_missing() -> None:
    (found,) = troubles(node(0, leads=True, power_lost_index=1100), node(1), node(2))
    assert found.level == "warning"
    assert "entries up to 1,100" in found.text
    assert "0.5 s" in found.text


@pytest.mark.parametrize(
    ("changes", "level", "text"),
    [
        ({"state": "repairing"}, "bad", "damaged"),
        ({"state": "installing"}, "warning", "installing segments"),
        ({"disk_ok": False}, "bad", "cannot be the leader"),
        ({"disk_usage": 0.91}, "bad", "sends are rejected"),
        ({"disk_usage": 0.86}, "bad", "the oldest messages are deleted"),
        ({"disk_usage": 0.76}, "warning", "without waiting for delete_hour"),
        ({"is_disk_slow": True}, "warning", "slow"),
        ({"health": {"write_seconds": 0.02}}, "warning", "a write to its disk takes 20 ms"),
        ({"health": {"sync_seconds": 3.0}}, "warning", "a sync of its disk takes 3,000 ms"),
        ({"health": {"network_seconds": 0.04}}, "warning", "loses or delays full-sized packets"),
        ({"health": {"loop_seconds": 0.04}, "is_disk_slow": True, "loop_saturation": 0.9}, "warning", "lacks CPU"),
        ({"health": {"loop_seconds": 0.02, "write_seconds": 0.0, "is_slow": True}}, "warning", "voter: it lacks CPU"),
        ({"vip_port": None}, "warning", "VIP port (2 below"),
        ({"open_files_max": 1024}, "warning", "it may open 1024 files, of which a broker reserves 512"),
        ({"loop_saturation": 0.9}, "warning", "90%"),
    ],
)
def test_each_trouble_of_a_node(changes: dict[str, Any], level: str, text: str) -> None:
    (found,) = troubles(node(0, leads=True), node(1, **changes), node(2))
    assert (found.about, found.level) == ("broker-a/n1", level)
    assert text in found.text


def test_the_delays_of_a_busy_node_are_no_trouble() -> None:
    assert not troubles(node(0, leads=True, health={"loop_seconds": 0.1, "is_busy": True}), node(1), node(2))


def test_peers_that_lag_or_are_cut_off() -> None:
    peers: dict[str, Any] = {
        "lag_seconds": {"n1": 12.0, "n2": 0.0},
        "connected": {"n1": True, "n2": False},
        "lag_bytes": {"n1": 5000},
    }
    found = {finding.about: finding.text for finding in troubles(node(0, leads=True, **peers), node(1), node(2))}
    assert "lagging for 12 s, currently by 5,000 bytes" in found["broker-a/n1"]
    assert "not connected" in found["broker-a/n2"]


def test_clocks_that_differ() -> None:
    here, there = 1_800_000_000_000, 1_800_003_600_000
    (found,) = troubles(node(0, leads=True, wall_ms=here), node(1, wall_ms=here + 2000), node(2, wall_ms=there))
    assert (found.about, found.level) == ("broker-a/n2", "warning")
    assert "its clock is 3,600 s ahead of that of n0" in found.text


def test_members_that_differ_from_the_configuration() -> None:
    changed: dict[str, Any] = {"members": ["n0", "n1"], "learners": ["n7"]}
    (found,) = troubles(node(0, leads=True, **changed), node(1, **changed))
    assert "its members are n0 n1 n7, but the configuration has n0 n1 n2" in found.text


def test_the_durability_of_a_configuration_is_reported() -> None:
    found = list(check_config(CONFIG))
    assert "page cache of 2 of 3 nodes" in found[0].text
    assert "stable storage on 2 of 3" in promise_of("sync", 3)
    assert "a power failure of a majority may lose" in promise_of("async", 3)
    alone = evolve(CONFIG, groups=(evolve(CONFIG.groups[0], nodes=CONFIG.groups[0].nodes[:1]),))
    assert "losing it loses all data" in [finding.text.partition(": ")[2] for finding in check_config(alone)]


@pytest.mark.parametrize("allowed", [True, False])
def test_memory_that_may_not_be_locked(monkeypatch: pytest.MonkeyPatch, allowed: bool) -> None:
    monkeypatch.setattr("quorate.cluster.doctor.can_lock_memory", lambda nbytes: allowed)
    locking = parse(default_text().replace("flush =", "mlock = true\nflush ="), "my.toml")
    told = [finding for finding in check_config(locking) if "mlock is set" in finding.text]
    assert [finding.level for finding in told] == ([] if allowed else ["warning"])
    assert not [finding for finding in check_config(CONFIG) if "mlock" in finding.text]


def test_names_that_lead_nowhere_or_back_to_this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    known = {"one": "127.0.1.1", "two": "10.0.0.2", "127.0.0.1": "127.0.0.1"}
    monkeypatch.setattr("quorate.cluster.doctor.numeric_host", known.get)
    text = default_text().replace("[cluster]", '[cluster]\nsecret = "s"')
    for number, host in enumerate(("one", "two", "three")):
        text = text.replace(f"127.0.0.1:109{number + 1}", f"{host}:109{number + 1}")
    found = {finding.about: finding.text for finding in check_config(parse(text, "my.toml"))}
    assert found["one"].startswith("resolves to 127.0.1.1 on this machine")
    assert found["three"].startswith("this machine cannot resolve")
    assert "two" not in found and "127.0.0.1" not in found


def test_nodes_report_every_setting_that_a_restart_applies() -> None:
    """Nodes report the inherited settings and `address`. A flag can override `drain_s`; the rest identify the group."""
    own = {name for name, field in fields_dict(GroupSection).items() if not field.inherited}
    assert own == {"address", "name", "nodes", "identity", "drain_s"}


def test_a_small_machine() -> None:
    levels = [finding.level for finding in check_machine(5 << 20, 10 << 30, 256, "/data")]
    assert levels == ["bad", "warning"]
    assert {finding.level for finding in check_machine(5 << 30, 10 << 30, 65_536, "/data")} == {"ok"}


def test_ports_that_outgoing_connections_are_given_are_reported() -> None:
    assert not [finding for finding in check_config(CONFIG, (32768, 60999)) if finding.about == "ports"]
    old = parse(default_text().replace("127.0.0.1:10925", "127.0.0.1:40921"), "cluster.toml")
    (found,) = [finding for finding in check_config(old, (32768, 60999)) if finding.about == "ports"]
    assert found.level == "warning" and found.text.startswith("40921 lie in the ephemeral port range 32768 to 60999")
    assert "ip_local_reserved_ports=40921" in found.next_step


def test_a_folder_of_another_group_is_reported_with_the_identity_it_needs() -> None:
    found = troubles(node(0, leads=True, group_uuid="u"), node(1, group_uuid="u"), node(2, group_uuid="v"))
    assert [(finding.about, finding.level) for finding in found] == [("broker-a/n2", "bad")]
    assert "belongs to another group" in found[0].text and "identity" in found[0].next_step


def test_the_doctor_suggests_giving_up_entries_that_no_node_has() -> None:
    group = (node(0, leads=True), node(1), node(2, state="repairing", waits_for="entry 35 to 48"))
    (found,) = [finding for finding in troubles(*group) if finding.about == "broker-a/n2"]
    assert "waiting for entry 35 to 48" in found.text and "quorate raft recover broker-a/n2" in found.next_step


def test_a_group_address_must_lead_to_a_member() -> None:
    group = GroupView("broker-a", (node(0, group_uuid="a"),))
    reached = (node(1, group_uuid="a"), node(1, group_uuid="b"), node(1, group_uuid="a", group="broker-b"), silent(1))
    assert [check_group_address(group, each).level for each in reached] == ["ok", "bad", "bad", "bad"]
