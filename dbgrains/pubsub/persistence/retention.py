"""Retention: which topics are persistent, and for how long.

A topic can be activated on any host, and during a deployment only some of them have a new entry in `keep`. So each
member advertises its `keep` in a label, and a topic that any member lists is persistent on every host. A topic
that has left `keep` is activated as a persistent one for as long as its subscribers have a stored backlog.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Final

import msgspec

from dbgrains.config import described
from dbgrains.config.durations import timedelta_or_none
from dbgrains.errors import ConfigError
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import check_topic, plain
from dbgrains.pubsub.message_log import optional_log_of
from dbgrains.pubsub.messages import REDELIVERED_TOPIC
lazy from dbgrains.model.topology import Member
lazy from dbgrains.pubsub.subscriber_store import OpenedTopic, SubscriberStore

KEEP_LABEL: Final = "dbgrains:keep"

DEAD_LETTERS_KEEP_S: Final = 7 * 86_400.0
"""The shortest default retention of dead letters. It outlasts a long weekend."""

UNLISTED_KEEP_S: Final = 30 * 365 * 86_400.0
"""The retention of a topic that has left `keep` with a backlog. A forgotten entry must not delete messages."""

LABEL_BYTES_MAX: Final = 2048
"""Heartbeats and cluster providers have little space for labels."""

log = get_logger(__name__)


class Retention:
    """The `keep` of this process and of the members, in seconds."""

    def __init__(self, keep: object, dead_letter_topic: str) -> None:
        self.own = _checked(keep)
        self.others: list[dict[str, float]] = []
        """The members' versions of `keep` that differ from `own`."""
        self._dead_letter_topic = dead_letter_topic

    def labels(self) -> dict[str, str]:
        """The label that advertises `own`, if there is anything to advertise and it fits."""
        encoded = msgspec.json.encode(self.own)
        if len(encoded) > LABEL_BYTES_MAX:
            log.warning(
                "`keep` is too long to share with other members, so they must list its topics themselves",
                size_bytes=len(encoded), bytes_max=LABEL_BYTES_MAX, help="use prefixes such as 'orders/*'",
            )  # fmt: skip
            return {}
        return {KEEP_LABEL: encoded.decode()} if self.own else {}

    def read_labels(self, members: Iterable[Member]) -> None:
        self.others = []
        for label in {member.labels[KEEP_LABEL] for member in members if KEEP_LABEL in member.labels}:
            with suppress(msgspec.DecodeError):  # applications can set any label
                if (keep := msgspec.json.decode(label, type=dict[str, float])) != self.own:
                    self.others.append(keep)

    def keep_s(self, topic: str) -> float | None:
        """The retention in `own`, or else the longest of any member. None for a non-persistent topic."""
        advertised = filter(None, (self._lookup(keep, topic) for keep in self.others))
        default = DEAD_LETTERS_KEEP_S if topic in (self._dead_letter_topic, REDELIVERED_TOPIC) else None
        return self._lookup(self.own, topic) or max(advertised, default=default)

    def names(self) -> list[str] | None:
        """All persistent topics, or None if `keep` has a prefix."""
        listed = set(self.own).union(*self.others)
        if any(name.endswith("*") for name in listed):
            return None
        return sorted({*listed, self._dead_letter_topic, REDELIVERED_TOPIC})

    def _lookup(self, keep: Mapping[str, float], topic: str) -> float | None:
        """By default dead letters are retained at least as long as the messages of any topic."""
        if topic == REDELIVERED_TOPIC:
            topic = self._dead_letter_topic
        matching = [name for name in keep if name == topic or (name[-1:] == "*" and topic.startswith(name[:-1]))]
        if matching:
            most_specific = max(matching, key=lambda name: (name == topic, len(name)))  # exact, then the longest prefix
            return keep[most_specific]
        return max(DEAD_LETTERS_KEEP_S, *keep.values()) if keep and topic == self._dead_letter_topic else None


async def has_stored_backlog(store: SubscriberStore, topic: str, opened: OpenedTopic) -> bool:
    """True if the stored cursor of a subscriber is behind the end of the topic's log."""
    message_log = optional_log_of(store)
    if message_log is None or not opened.subscriptions:
        return False
    positions = await message_log.positions(topic)
    cursors = [
        positions[subscription.key].sequence for subscription in opened.subscriptions if subscription.key in positions
    ]
    summary = await message_log.look(topic) if cursors else None
    return summary is not None and min(cursors) < summary.last.sequence


def _checked(keep: object) -> dict[str, float]:
    """Validate `keep`, and convert its retentions to seconds."""
    if not isinstance(keep, Mapping):
        raise ConfigError(
            f'Topics: keep: got {described(keep)}; expected names and times: {{"orders": timedelta(days=7)}}'
        )
    found = {}
    for given, time in keep.items():
        name = check_topic(plain(given))
        if "*" in name[:-1]:
            raise ConfigError(f"Topics: keep: got {name!r}; expected the name of a topic, or a prefix followed by *")
        retention = timedelta_or_none(time)
        if retention is None or retention <= timedelta():
            raise ConfigError(
                f"Topics: keep: {name!r}: got {time!r:.80}; expected a time such as timedelta(days=7), or seconds > 0"
            )
        found[name] = retention.total_seconds()
    return found
