"""Options for opening a log store."""

from __future__ import annotations

from attrs import frozen


@frozen(kw_only=True)
class StoreOptions:
    """Tuning and recovery options of a log store. None of them changes the on-disk format."""

    warm: bool = False
    """Write zeros over a new segment before it is used, so that the first append does not have to allocate blocks."""
    mlock: bool = False
    """Keep the active segment's pages in memory, if the limits allow it."""
    advise: bool = True
    """Give the kernel page-cache hints: which parts of the log will be read soon, and which are no longer needed."""
    is_cache_kept: bool = False
    """Whether the page cache has kept every write to the log, because there was no reboot and no failed write.

    If so, invalid bytes before an intact entry cannot be an incomplete write, and recovery reports them as damage.
    """
    hint_is_evidence: bool = False
    """Whether recovery may assume that committed entries were synced on this node. Each entry's header records a commit
    index, which then shows how far the log was durable. True only with flush = "sync"."""
