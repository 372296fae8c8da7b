"""A careless user of a secured cluster, and the checks that it harms no other."""

from typing import Final

OWN: Final = "careless"
"""The tenant's name, with which those of its topics and groups begin."""
