"""Warns of messages that stay in this process, and could not be sent to another one."""

from typing import Final

from dbgrains.core.grains.call_size import size_above
from dbgrains.core.grains.method import CallMessage, GrainMethod, ReplyMessage
from dbgrains.errors import MessageError
from dbgrains.logs.logger import get_logger
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.message_copy import copied
from dbgrains.util.introspection import module_of

FIRST_MESSAGES: Final = 1000
"""How many messages of each class are encoded. That covers a test, and does not slow a long-running application."""


class MessageCheck:
    """Warns once per class or method. Each has its own logger, so that an application can silence a deliberate use."""

    def __init__(self, serializers: Serializers) -> None:
        self._serializers = serializers
        self._counts: dict[type, int] = {}
        self.finished: set[type] = {type(None), bool, float}
        """The classes that need no further check. Hot paths test this before they call `check`."""
        self._oversized_methods: set[str] = set()

    def check_size(self, method: GrainMethod, call: object, reply: object) -> None:
        """Warn if a call or its reply exceeds `message_bytes_max`. Only a local call can have succeeded then."""
        bytes_max = self._serializers.message_bytes_max
        for part, message in (("arguments", call), ("result", reply)):
            if method.full_name not in self._oversized_methods and (size := size_above(message, bytes_max)):
                self._oversized_methods.add(method.full_name)
                logger = f"dbgrains.checks.{method.full_name}"
                get_logger(logger).warning(
                    "a local call is too large to be sent, so it will fail if its grain is in another process",
                    method=method.full_name,
                    help=f"its {part}: {size} bytes > {bytes_max} (RemoteConfig.message_bytes_max). Send the data in "
                    "parts, or raise the limit in every process",
                    if_deliberate=f'logging.getLogger("{logger}").setLevel(logging.ERROR)',
                )

    def checked_copy(self, message: object) -> object:
        """The cluster's `copy_for_wire`, which sees the untyped requests to grains and their responses."""
        if type(message) not in self.finished:
            self.check(message)
        return copied(message)

    def check(self, message: object) -> None:
        """Encode a message in a cluster without connections, where nothing else would."""
        cls = type(message)
        # dbgrains registers its own messages only if the cluster has connections.
        if issubclass(cls, CallMessage | ReplyMessage) or module_of(cls).startswith("dbgrains."):
            self.finished.add(cls)
            return
        self._counts[cls] = count = self._counts.get(cls, 0) + 1
        if count >= FIRST_MESSAGES:
            self.finished.add(cls)
        try:
            self._serializers.encode(message)
        except MessageError as error:
            self.finished.add(cls)
            logger = f"dbgrains.checks.{cls.__name__}"
            get_logger(logger).warning(
                "a message is not registered or not serializable, so sending it will fail with redis= or postgres=",
                type=f"{cls.__module__}.{cls.__qualname__}",
                help=str(error),
                if_deliberate=f'logging.getLogger("{logger}").setLevel(logging.ERROR)',
            )
