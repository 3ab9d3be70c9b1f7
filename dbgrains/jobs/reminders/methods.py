"""The methods that a reminder can call, and the due time that it passes to them."""

from datetime import datetime
from typing import Final

from dbgrains.core.grains.codec import TypedArguments
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import ConfigError, MessageError
from dbgrains.jobs.reminders.schedule import from_us
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.method import CallMessage, GrainMethod

DUE: Final = "due"
"""The name of the parameter that receives the due time."""


def reminder_call(method: GrainMethod, due_us: int) -> CallMessage:
    return method.call((from_us(due_us),) if takes_due(method) else ())


def takes_due(method: GrainMethod) -> bool:
    """True if the method's first parameter is called `due`."""
    arguments = method.arguments
    parameters = arguments.parameters if isinstance(arguments, TypedArguments) else ()
    return bool(parameters) and parameters[0].name == DUE


def check_method(contract: GrainContract, name: str, text: str) -> None:
    """Raise ConfigError unless a reminder can call the method `name`. `text` is the prefix of the error message."""
    method = contract.methods.get(name)
    if method is None:
        known = ", ".join(contract.methods) or "none"
        why = "its name begins with an underscore" if name.startswith("_") else f"{contract.owner} has no such method"
        raise ConfigError(f"{text}: {why}; expected one that other members can call, too: {known}")
    if method.is_stream or method.oneway:
        mark = "a stream" if method.is_stream else "@oneway, so its failures would be unknown"
        raise ConfigError(f"{text}: it is {mark}; expected a method that returns when it is done")
    if method.mode is TurnMode.FREE:
        raise ConfigError(f"{text}: it is @reentrant, so two calls could run at once; expected a method without it")
    check_parameters(method, text)


def check_parameters(method: GrainMethod, text: str) -> None:
    """Raise ConfigError if a method or workflow needs other arguments than the due time."""
    try:
        if takes_due(method):
            sample = method.call((datetime.now().astimezone(),))
            method.arguments.check(sample.payload)  # type: ignore[attr-defined]
    except MessageError as error:
        raise ConfigError(f"{text}: its parameter {DUE!r} must take a datetime: {error}") from error
    arguments = method.arguments
    needed = arguments.required_count
    if needed > takes_due(method):
        raise ConfigError(
            f"{text}: it needs {needed} arguments; expected none, or `due: datetime` as the first one. Keep "
            "what it needs in the grain's state, or use `self.outbox.call_later(delay, method, *arguments)`"
        )
