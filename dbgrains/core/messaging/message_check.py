"""In a cluster without connections, warns of messages that a cluster with connections could not send."""

from __future__ import annotations

from typing import Final

from dbgrains.core.grains.method import CallMessage, ReplyMessage
from dbgrains.errors import MessageError
from dbgrains.logger import get_logger
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.message_copy import copied

FIRST_MESSAGES: Final = 1000
"""How many messages of each class are encoded. That covers a test, and does not slow a long-running application."""


class MessageCheck:
    """Warns once per class. Each class has its own logger, so that an application can silence a deliberate use."""

    def __init__(self, serializers: Serializers) -> None:
        self._serializers = serializers
        self._counts: dict[type, int] = {}
        self.finished: set[type] = {type(None), bool, float}
        """The classes that need no further check. Hot paths test this before they call `check`."""

    def checked_copy(self, message: object) -> object:
        """The cluster's `copy_for_wire`, which sees the untyped requests to grains and their responses."""
        if message.__class__ not in self.finished:
            self.check(message)
        return copied(message)

    def check(self, message: object) -> None:
        cls = message.__class__
        # dbgrains registers its own messages only if the cluster has connections.
        if issubclass(cls, CallMessage | ReplyMessage) or cls.__module__.startswith("dbgrains."):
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
