"""A cached result stands in for an answer only while it is recent, and no later query has failed."""

import pytest

from dbgrains.errors import StorageUnavailableError
from dbgrains.management.client import shared_response
from dbgrains.management.client.shared_response import SharedResponse
from tests.support.waiting import until


async def test_current_is_neither_outdated_nor_older_than_an_error(monkeypatch):
    answers = ["healthy"]

    async def ask():
        if not answers:
            raise StorageUnavailableError("the database is down")
        return answers.pop()

    shared = SharedResponse(ask, fresh_s=-1)
    assert await shared.get() == shared.current == "healthy"

    with monkeypatch.context() as patch:
        patch.setattr(shared_response, "OUTDATED_S", 0)
        assert shared.current is None
    with pytest.raises(StorageUnavailableError):
        await shared.get()

    assert (shared.current, shared.error) == (None, "the database is down")


async def test_latest_refreshes_itself_and_never_expires(monkeypatch):
    monkeypatch.setattr(shared_response, "OUTDATED_S", -120)

    async def ask():
        return "counts"

    shared = SharedResponse(ask, fresh_s=60)

    await until(lambda: shared.latest == "counts")
