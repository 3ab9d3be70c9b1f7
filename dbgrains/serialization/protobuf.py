"""Protobuf messages in stored values. A message is stored in its binary format, which preserves unknown fields."""

from collections.abc import Iterator, Mapping

from google.protobuf.message import Message

from dbgrains.serialization.nodes import Node
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS


class ProtobufNode(Node):
    """A message class. The tree does not descend into it."""

    needs_write = needs_read = True
    wire_type = "bytes"

    def write(self, value: object) -> bytes:
        if not isinstance(value, self.cls):  # the reader cannot tell: the bytes of another message may parse as well
            raise TypeError(f"Expected `{self.cls.__name__}`, got `{type(value).__name__}`")
        # Mutations are detected by comparing bytes, so map fields need a stable order.
        payload: bytes = self.cls.SerializeToString(value, deterministic=True)
        return payload

    def read(self, plain: object) -> object:
        try:
            return self.cls.FromString(self.mode.convert(bytes, plain))
        except PARSE_ERRORS:
            raise ValueError(f"Invalid {self.cls.__name__} message") from None


def protobuf_fields(node: Node) -> set[str]:
    """The field names of the message class that `node` stands for. Empty for other types."""
    return set(node.cls.DESCRIPTOR.fields_by_name) if isinstance(node, ProtobufNode) else set()


def submessages(message: Message) -> Iterator[Message]:
    """The messages in the fields of `message`. They live in native memory, which the garbage collector cannot see."""
    for field, value in message.ListFields():
        if isinstance(value, Message):
            yield value
        elif field.message_type is not None:
            items = value.values() if isinstance(value, Mapping) else value
            yield from (item for item in items if isinstance(item, Message))
