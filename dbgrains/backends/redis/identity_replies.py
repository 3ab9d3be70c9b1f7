"""Decodes the replies of the scripts in `lua/identity/`."""

from dbgrains.backends.redis.client.client import as_text
from dbgrains.backends.redis.identity_keys import ShardKeys
from dbgrains.errors import StorageConfigError, StorageCorruptError
from dbgrains.lookups.db.storage import (
    Claimed,
    ClaimReply,
    Corrupt,
    Held,
    LeaseCode,
    LeaseReply,
    Quarantined,
    Record,
    SaveCode,
    SaveReply,
    StaleRequest,
    SweepCode,
    SweepReply,
)


def lease_reply(reply: list[object]) -> LeaseReply:
    match reply:
        case [bytes(code), int(now), int(ends), int(opens), int(generation), int(token), int(view), bytes(waits_for)]:
            return LeaseReply(
                LeaseCode(code.decode()),
                now=seconds(now),
                expires_at=seconds(ends),
                open_at=seconds(opens),
                generation=generation,
                token_floor=token,
                view=view,
                waits_for=waits_for.decode(errors="replace"),
            )
        case other:
            raise _invalid_reply("join or renew", other)


def claim_reply(response: int | list[object], names: ShardKeys, key: str) -> ClaimReply:
    if type(response) is int:  # the common case
        return Claimed(response, "")
    match response:
        case [b"OK", int(token), bytes(previous)]:
            return Claimed(token, previous.decode(errors="replace"))
        case [b"HELD", int(token), bytes(owner), bytes(address), int(left)]:
            return Held(token, owner.decode(errors="replace"), address.decode(errors="replace"), seconds(left))
        case [b"QUAR", int(remaining)]:
            return Quarantined(seconds(remaining))
        case [b"STALE", int(token)]:
            return StaleRequest(token)
        case [b"BAD", text]:
            return _corrupt(names, key, text)
        case other:
            raise _invalid_reply("claim", other)


def lookup_reply(response: list[object], names: ShardKeys, key: str) -> Record | Corrupt | None:
    match response:
        case []:
            return None
        case [b"BAD", text]:
            return _corrupt(names, key, text)
        case [bytes(owner), int(token), bytes(address), int(live), int(age_us)]:
            return Record(
                owner.decode(errors="replace"),
                token,
                address.decode(errors="replace"),
                live=live == 1,
                lease_age_s=None if age_us < 0 else age_us / 1e6,
            )
        case other:
            raise _invalid_reply("lookup", other)


def save_reply(reply: int | list[object]) -> SaveReply:
    if isinstance(reply, int):
        return SaveReply(SaveCode.OK, reply)
    match [_plain(part) for part in reply]:
        case ["FENCED", str(owner)]:
            return SaveReply(SaveCode.FENCED, owner=owner)
        case [str(code), int(found)]:
            return SaveReply(SaveCode(code), version=found)
        case other:
            raise _invalid_reply("save", other)


def sweep_reply(reply: list[object]) -> SweepReply:
    match [_plain(part) for part in reply]:
        case ["OK", int(deleted), int(left)]:
            return SweepReply(SweepCode.DONE, deleted, left)
        case [str(code)]:
            return SweepReply(SweepCode(code))
        case other:
            raise _invalid_reply("sweep", other)


def seconds(microseconds: int) -> float:
    """Convert from microseconds, the unit of the scripts."""
    return microseconds / 1_000_000


def number(key: str, value: bytes | None) -> int:
    """Read a number from a hash field of `key`; 0 when there is none."""
    if value is None:
        return 0
    if not value.isdigit():
        raise StorageCorruptError(f"redis: {key} holds {value!r:.40} where a number is expected")
    return int(value)


def _plain(value: object) -> object:
    return value.decode(errors="replace") if isinstance(value, bytes) else value


def _invalid_reply(script: str, reply: object) -> StorageConfigError:
    return StorageConfigError(f"redis: script {script} answered {reply!r:.120}, which is not a valid reply")


def _corrupt(names: ShardKeys, key: str, text: object) -> Corrupt:
    return Corrupt(
        f"redis: {as_text(names.record(key))} is not an activation record, delete or rename it: {as_text(text)}"
    )
