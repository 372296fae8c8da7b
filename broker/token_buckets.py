"""Token buckets, for send quotas and consumption rates."""

from quorate.access.token_buckets import KEYS_MAX, UNLIMITED, Rate

__all__ = ["KEYS_MAX", "UNLIMITED", "Rate"]
