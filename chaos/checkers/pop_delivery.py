"""The delivery checker of the `pop` and `grpc` workloads."""

from __future__ import annotations

from typing import ClassVar

from chaos.checkers.delivery import Delivery


class PopDelivery(Delivery):
    """The delivery checker under the name that reports use for groups that only pop."""

    name: ClassVar[str] = "pop-delivery"
