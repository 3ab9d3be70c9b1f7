"""Dead letters: messages that cannot be delivered.

A dead letter is counted, published as a `DeadLetter` event, and logged with a rate limit. A request fails with
`NotHereError`, and an actor that sent the message gets a `DeadLetterResponse`.
"""

from collections.abc import Callable
from dataclasses import dataclass

from dbgrains.actor.messages import NoDeadLetter, Terminated, TerminatedWhy, Watch
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Process, ReplyTo, Sender
from dbgrains.config import ActorSystemConfig
from dbgrains.errors import DbgrainsError, NotHereError, Outcome
from dbgrains.logs.log_summary import LogSummary
from dbgrains.logs.logger import get_logger
from dbgrains.logs.throttle import LogThrottle
from dbgrains.model.headers import OWN_MESSAGE_HEADER
from dbgrains.serialization.message_copy import copied
lazy from dbgrains.actor.system_base import SystemBase

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """An event: `message` could not be delivered to `target`."""

    target: PID
    message: object
    sender: Sender = None
    headers: Headers | None = None


@dataclass(frozen=True, slots=True)
class DeadLetterResponse:
    """The response to an actor whose message could not be delivered."""

    target: PID


class DeadLetters:
    """Handles the dead letters of one system."""

    def __init__(
        self,
        system: SystemBase,
        config: ActorSystemConfig,
        summary: LogSummary,
        publish: Callable[[DeadLetter], None],
        render: Callable[[object], str],
    ) -> None:
        self._system, self._publish, self._render = system, publish, render
        self.summary = summary
        self.count = 0
        self._throttle = LogThrottle(config.dead_letter_log_count_max, config.dead_letter_log_interval_s)

    def process_for(self, pid: PID) -> Process:
        """Return a stand-in process for a PID that does not exist."""
        return DeadLetterProcess(self, pid)

    def add(
        self,
        target: PID,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        error: DbgrainsError | None = None,
    ) -> None:
        """Handle one dead letter. A waiting caller gets `error`, which defaults to `NotHereError`."""
        if sender is None and isinstance(message, NoDeadLetter):
            return
        self.count += 1
        self._log(target, message, error)
        if OWN_MESSAGE_HEADER in (headers or ()) and not isinstance(sender, ReplyTo):
            about = {"target": str(target), "help": "a one-way call to itself would reach its next activation"}
            self.summary.warning("message from a grain to itself was lost", about, type=type(message).__name__)
        if not isinstance(message, DeadLetter):  # avoid infinite recursion
            self._publish(DeadLetter(target, copied(message), sender, headers))
        if isinstance(sender, ReplyTo):
            sender.fail(error if error is not None else NotHereError(f"no actor {target}; nothing was run"))
        elif sender is not None and not isinstance(message, DeadLetterResponse):
            self._system.registry.resolve(sender).post_user(DeadLetterResponse(target))

    def _log(self, target: PID, message: object, error: DbgrainsError | None) -> None:
        suppressed = self._throttle.admit(self._system.clock.now())
        if suppressed is not None:
            reason = {} if error is None else {"error": str(error)}
            _log.info(
                "dead letter", target=str(target), message=self._render(message), **reason,
                not_logged_before=suppressed,
            )  # fmt: skip


class DeadLetterProcess(Process):
    """The stand-in for an actor that does not exist. Its messages become dead letters."""

    __slots__ = ("_dead_letters", "_pid")

    def __init__(self, dead_letters: DeadLetters, pid: PID) -> None:
        self._dead_letters = dead_letters
        self._pid = pid

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        self._dead_letters.add(self._pid, message, sender, headers)

    def post_system(self, message: object) -> None:
        if isinstance(message, Watch):
            watcher = self._dead_letters._system.registry.resolve(message.watcher)
            if not isinstance(watcher, DeadLetterProcess):
                watcher.post_system(Terminated(self._pid, TerminatedWhy.NOT_FOUND))


def no_actor(target: PID, *, is_passed_on: bool) -> NotHereError:
    """The error for a `DeadLetterResponse`. If `is_passed_on`, a turn has run, so the request must not be retried."""
    if not is_passed_on:
        return NotHereError(f"no actor {target}; nothing was run")
    error = NotHereError(f"the request has run, and was passed on to {target}, where no actor is", outcome=Outcome.RAN)
    error.retryable = False
    return error
