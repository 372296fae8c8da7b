"""The on-disk storage of a replicated log.

Entries are stored in fixed-size segment files (`segments`). Each segment has an index file that locates its entries
(`rows`). Term and vote are in the metadata file (`meta`). `log_store.LogStore` reads and writes an open log, and
`recovery` validates the log at startup.
"""
