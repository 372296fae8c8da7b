"""The events of an order, which are sent as JSON."""

from typing import Annotated, Literal
from uuid import UUID, uuid4

from pydantic import BaseModel, Field, TypeAdapter


class BaseEvent(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    order: int


class OrderPlaced(BaseEvent):
    kind: Literal["placed"] = "placed"
    item: str


class OrderCancelled(BaseEvent):
    kind: Literal["cancelled"] = "cancelled"


Event = Annotated[OrderPlaced | OrderCancelled, Field(discriminator="kind")]
EVENT: TypeAdapter[Event] = TypeAdapter(Event)
