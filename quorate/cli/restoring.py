"""Creates the data directories of brokers and name servers from a backup, for `quorate restore`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from attrs import frozen

from dledger.core.membership import Members
from dledger.store.format import FORMAT_FILE, Format
from dledger.tools.backup import Backup, BackupSource, has_entries, members_in, read_backup, restore_folder
from namesrv.seed import has_state, seed
from quorate.cli.backup_files import Contents
from quorate.cli.exits import USAGE, Failure
from quorate.cli.serve import Assignment, broker_config
from quorate.cluster.config import ClusterConfig, GroupSection, Node, with_groups
from quorate.cluster.hints import command
from quorate.cluster.layout import Layout, lock_data, prepare, write_identity
from quorate.runtime.env import Env, Files
from quorate.runtime.files import Locked

_STAGING: Final = "restoring"
"""A broker's log is written to this subdirectory and then renamed, so an interrupted restore leaves no data."""
_LOCK: Final = "lock"


def has_data(files: Files, layout: Layout, node: Node) -> bool:
    """Return whether a node's directory holds anything to keep. A broker that only waited for its peers has nothing."""
    folder = layout.node(node.name)
    if node.group is None:
        return has_state(files, folder)
    if files.exists(f"{folder}/raft/{FORMAT_FILE}"):
        return has_entries(files, f"{folder}/raft")
    return not set(files.listdir(folder)) <= {_STAGING, _LOCK}


def lacks_part(contents: Contents, node: Node) -> bool:
    """Return whether the backup has nothing for this node, as for a Raft group that was added later."""
    return contents.control is None if node.group is None else node.group not in contents.groups


@frozen
class Restore:
    """Restores parts of one backup, whose files `stored` reads, into the data directory `layout`."""

    env: Env
    stored: BackupSource
    contents: Contents
    layout: Layout
    is_recovering: bool
    """The nodes may replace lost volumes of a running cluster, so they must not vote as if they knew everything."""

    def run(
        self, config: ClusterConfig, group_name: str | None, node: str | None
    ) -> tuple[list[dict[str, Any]], list[str], list[str]]:
        """Restore the selected parts. Return the JSON of each Raft group, the restored name servers, and warnings."""
        env, contents, layout, warnings = self.env, self.contents, self.layout, list(self.contents.warnings)
        is_everything = group_name is None and node is None
        if is_everything and len(contents.groups) > len(config.groups):
            config = with_groups(config, len(contents.groups))
            start = command("up", "--groups", str(len(config.groups)))
            warnings.append(f"the configuration has fewer Raft groups than the backup; start them all with `{start}`")
        # A node id such as n1 exists in every Raft group, and means the one that is restored.
        only = group_name or (next(iter(contents.groups)) if len(contents.groups) == 1 else None)
        if only is not None and any((each.group, each.id) == (only, node) for each in config.nodes()):
            node = f"{only}/{node}"
        sources = _groups_to_restore(contents, config, group_name, node)
        members: dict[str, list[str]] = {}
        for name, (path, _kept) in sources.items():
            recorded = members_in(self.stored, path, read_backup(self.stored, path)[1])
            wanted = _nodes_to_restore(config.group(name), recorded)
            members[name] = wanted if node is None else [config.find(node).id]
        brokers = [each for each in config.nodes() if each.id in members.get(each.group or "", ())]
        namesrvs = [each.name for each in config.namesrvs if contents.control is not None and is_everything]
        if node is not None and not sources:
            namesrvs = [config.find(node).name]
        with lock_data(env, layout), self._stopped([*namesrvs, *(each.name for each in brokers)]):
            for each in brokers if node is None else [config.find(node)]:
                if has_data(env.files, layout, each):
                    raise Failure(f"{layout.node(each.name)} is not empty; restore into a new data directory", USAGE)
            if any(has_state(env.files, layout.node(name)) for name in namesrvs):
                namesrvs = []
                warnings.append(f"the name servers in {layout.data} keep their own users and settings")
            identity = prepare(env, layout, config) if node is None else None
            if namesrvs and contents.control is not None:
                folders, is_replicated = [layout.node(name) for name in namesrvs], len(config.namesrvs) > 1
                seed(
                    env.files, folders, contents.control, is_replicated=is_replicated, is_recovering=self.is_recovering
                )
                if contents.control.access and config.access_mode == "off":
                    warnings.append(
                        "the backup has users, but access control is off; configure [access] or use `up --secure`"
                    )
            for name, (path, _kept) in sources.items():
                for each in (each for each in brokers if each.group == name):
                    self._restore_broker(path, config, each, None if identity is None else identity.uuid)
                if identity is not None:
                    identity = identity.formatted_group(name)
                    write_identity(env.files, layout, identity)
        parts = [
            {"group": name, "nodes": members[name], "last_index": kept.last_index}
            for name, (_, kept) in sources.items()
        ]
        return parts, namesrvs, warnings

    @contextmanager
    def _stopped(self, names: list[str]) -> Iterator[None]:
        """Hold the locks of those nodes that have run in this data directory. Raises Failure if one is running."""
        with ExitStack() as held:
            for name in names:
                path = f"{self.layout.node(name)}/{_LOCK}"
                try:
                    if self.env.files.exists(path):
                        held.enter_context(self.env.files.lock(path))
                except Locked:
                    raise Failure(f"{name} is running on {self.layout.node(name)}; stop it first", USAGE) from None
            yield

    def _restore_broker(self, source: str, config: ClusterConfig, node: Node, uuid: str | None) -> None:
        """Give a broker without data the log in `source`. `uuid` is the cluster's id under `up`."""
        files, folder = self.env.files, self.layout.node(node.name)
        assignment = Assignment(config=config, node=node, layout=self.layout, is_format_allowed=True, cluster_uuid=uuid)
        settings = broker_config(assignment).group
        identity = Format(
            cluster=config.cluster.name,
            cluster_uuid=settings.effective_cluster_uuid,
            group=settings.group,
            group_uuid=settings.group_uuid,
            node_id=node.id,
            segment_bytes=settings.segment_bytes,
        )
        staging = f"{folder}/{_STAGING}"
        files.remove_tree(staging)
        restore_folder(self.env, source, f"{staging}/new", identity, stored=self.stored, recovering=self.is_recovering)
        # The Raft directory goes last, because `has_data` tells the rest from other people's files only by it.
        for name in sorted(set(files.listdir(folder)) - {_STAGING, _LOCK}, key="raft".__eq__):
            files.rename(f"{folder}/{name}", f"{staging}/old-{name}")
        files.rename(f"{staging}/new", f"{folder}/raft")
        files.sync_dir(folder)
        files.remove_tree(staging)


def _groups_to_restore(
    contents: Contents, config: ClusterConfig, group_name: str | None, node: str | None
) -> dict[str, tuple[str, Backup]]:
    """Return the part of the backup from which each selected Raft group is created. Raises Failure or ConfigError.

    The result is empty if `node` is a name server.
    """
    selected = None if node is None else config.find(node)
    if selected is not None and selected.group is None:
        if contents.control is None:
            raise Failure(f"the backup has no control plane, so name server {node} needs no restore", USAGE)
        return {}
    name = group_name or (None if selected is None else selected.group)
    if selected is not None and name != selected.group:
        raise Failure(f"{node} is not a node of Raft group {name}; name it as {name}/{selected.id}", USAGE)
    if len(contents.groups) == 1 and group_name is not None:
        return dict.fromkeys([group_name], *contents.groups.values())
    if name is None:
        return contents.groups
    if name not in contents.groups:
        raise Failure(f'the backup has no Raft group "{name}"; it has {", ".join(contents.groups)}', USAGE)
    return {name: contents.groups[name]}


def _nodes_to_restore(group: GroupSection, members: Members | None) -> list[str]:
    """Return the names of the nodes to restore: the nodes of `group` that were members when the backup was taken.

    `members` is the membership recorded in the backup, or None if the group still had its initial members. Raises
    Failure if the node names in the configuration do not match that membership.

    Addresses need not match. If a peer is unreachable at the address in the backup, a node tries the address in the
    configuration.
    """
    voters = [founder.name for founder in group.founders] if members is None else list(members.voters)
    names = voters if members is None else members.all
    present = [node.name for node in group.present]
    missing = [name for name in voters if name not in present]
    gone = [node.name for node in group.present if not node.join and node.name not in names]
    about = f"the voters in the backup are {', '.join(voters)}"
    if missing:
        raise Failure(
            f"{about}, but group {group.name} of the configuration lacks {', '.join(missing)}; list each of them "
            "there, without removed = true",
            USAGE,
        )
    if gone:
        raise Failure(f"{about}; set removed = true for {', '.join(gone)} in the configuration", USAGE)
    return [name for name in present if name in names]
