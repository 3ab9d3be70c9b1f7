"""Remote spawning: the request, and the process `$spawn` that serves it."""

from typing import Final

import msgspec

from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.errors import ActivationFailedError, ConfigError, DbgrainsError, MessageError, RequestError
from dbgrains.remote.serializer import Serializers
lazy from dbgrains.actor.props import Props
lazy from dbgrains.actor.system import ActorSystem

SPAWNER_ID: Final = "$spawn"


class SpawnRequest(msgspec.Struct, frozen=True):
    """Asks for an actor of `kind`. An empty name means a generated one."""

    kind: str
    name: str = ""


def register_messages(serializers: Serializers) -> None:
    serializers.register(SpawnRequest, "dbgrains.SpawnRequest")


class Spawner(Process):
    """Spawns actors of registered kinds on behalf of other processes."""

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._kinds: dict[str, Props] = {}

    def register(self, kind: str, props: Props) -> None:
        if kind in self._kinds:
            raise ConfigError(f"kind {kind!r} is already registered for remote spawning")
        self._kinds[kind] = props

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if not isinstance(sender, ReplyTo):
            return  # without a caller, no process would learn the PID
        try:
            sender.reply(self._spawn(message))
        except RequestError as error:
            sender.fail(error)
        except DbgrainsError as error:
            sender.fail(ActivationFailedError(str(error)))

    def post_system(self, message: object) -> None:
        """The spawner is not an actor, and cannot be stopped or watched."""

    def _spawn(self, message: object) -> PID:
        if not isinstance(message, SpawnRequest):
            raise MessageError(f"{SPAWNER_ID} spawns actors; it takes no {type(message).__name__}")
        props = self._kinds.get(message.kind)
        if props is None:
            known = ", ".join(sorted(self._kinds)) or "none"
            raise ActivationFailedError(
                f"Kind {message.kind!r} is not registered at {self._system.address} for remote spawning (registered: "
                f"{known}). Register it there: remote.register_kind(name, props)."
            )
        if message.name:
            return self._system.root.spawn_named(props, message.name)
        return self._system.root.spawn(props)
