"""Answer: what is stored under an idempotency key, and which errors are final enough to be stored."""

from functools import partial
from typing import Final, TypeGuard

import msgspec

from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import DbgrainsError, GrainError, MessageError, Outcome
from dbgrains.errors.failure_text import text_of
from dbgrains.remote.failure import decode_failure, encode_failure, plain_error
from dbgrains.serialization.exceptions.kept_class import class_record_of, with_kept_class
from dbgrains.serialization.references import in_name_of
from dbgrains.serialization.web import dump_shown
from dbgrains.state.encoding.renamed_fields import renamed_fields
from dbgrains.wire.remote_pb2 import Failure
lazy from dbgrains.core.activation.turns.turn import Turn
lazy from dbgrains.core.grains.method import GrainMethod

REPLY_BYTES_MAX: Final = 1_000_000
"""A larger reply is not stored. Its duplicates are still not applied."""

_CODES_OF_BUGS: Final = (GrainError.code, "not_implemented")
"""A deployment may fix these."""


class Answer(msgspec.Struct, array_like=True):
    """The result or the rejection of a call.

    A rejection is a tuple in `reply`, and not a further field, which a reader could ignore and take for a success.
    """

    digests: frozenset[bytes]
    """A duplicate's arguments must have one of these. Empty if they are unknown."""
    reply: bytes | tuple[bytes] | None
    """The result. None if the method has none, or if it could not be stored. A tuple has a rejection's error."""


def is_rejection(error: BaseException) -> TypeGuard[GrainError]:
    """True for a GrainError by which a method has declined its call, as opposed to a bug, an outage or a "not yet"."""
    if not isinstance(error, GrainError) or error.code in _CODES_OF_BUGS:
        return False
    # An error from another grain loses its flag if that grain had side effects, but a kept class still has it.
    return not (error.retryable or type(error).retryable or error.outcome is Outcome.MAY_HAVE_RUN)


def encoded_rejection(error: GrainError) -> tuple[bytes]:
    """The error as its caller gets it, for `Answer.reply`."""
    sent = with_kept_class(plain_error(error, None, dump_shown), class_record_of(error))
    return (encode_failure(0, sent).SerializeToString(),)


def error_in(reply: tuple[bytes]) -> DbgrainsError:
    return decode_failure(Failure.FromString(reply[0]))


def encoded_result(turn: Turn, method: GrainMethod | None, result: object) -> bytes | None:
    """The result for `Answer.reply`. None if the method has no result, or it is unserializable or too large.

    The key is stored even then. A duplicate whose result is missing gets an error, and does not run again.
    """
    try:
        if method is None:  # `on_receive` declares no result type, so its reply is encoded as a message
            reply = msgspec.msgpack.encode(internals(core_cluster(turn.cell.system)).serializers.encode(result))
        elif method.result is None:
            return None
        else:
            reply = method.result.pack(result)
    except MessageError:  # the turn reports that after the commit, as it does without a key
        return None
    return reply if len(reply) <= REPLY_BYTES_MAX else None


def result_in(turn: Turn, method: GrainMethod | None, reply: bytes) -> object:
    """Decode a stored result for the duplicate that runs in `turn`."""
    try:
        return in_name_of(turn.cell, partial(_decoded, turn, method), reply)
    except Exception as error:  # noqa: BLE001  a custom codec may raise anything
        raise result_lost(text_of(error)) from None


def _decoded(turn: Turn, method: GrainMethod | None, reply: bytes) -> object:
    if method is None:
        wire_type, payload = msgspec.msgpack.decode(reply, type=tuple[str, bytes])
        serializers = internals(core_cluster(turn.cell.system)).serializers
        message = serializers.decoder(wire_type)(payload)
        if not serializers.has_own_codec(type(message)):  # its keys need not be the names of fields
            _warn_if_renamed(turn, "on_receive", payload, message)
        return message
    if (codec := method.result) is None:
        return None
    result = codec.unpack(reply)
    _warn_if_renamed(turn, method.name, reply, result)
    turn.replayed_reply = partial(method.replayed_reply, reencoded=codec.pack(result), original=reply)
    return result


def _warn_if_renamed(turn: Turn, method_name: str, stored: bytes, result: object) -> None:
    """The duplicate still gets its `result`, because a removal and an addition look the same as a rename."""
    if renamed := renamed_fields(stored, result):
        event = "a field of a stored result seems to have been renamed, so a retry gets its default"
        renamed.warn(turn.cell.system.summary, event, kind=turn.cell.hosted.kind.name, method=method_name)


def result_lost(cause: str) -> GrainError:
    return GrainError(
        f"the call with this idempotency key was applied earlier, and was not run again. Its result is lost: {cause}",
        code="idempotency_result_lost",
    )


def answer_erased() -> GrainError:
    return GrainError(
        "the call with this idempotency key ran earlier, and was not run again. Its result or error was erased when "
        "the grain was deleted. Use a new key for a new call",
        code="idempotency_result_lost",
    )
