"""The helpdesk, as its HTTP clients see it."""

from collections.abc import Iterator

import helpdesk
import pytest
from fastapi.testclient import TestClient


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    """A client of a helpdesk in memory, whatever databases the shell's variables name."""
    monkeypatch.delenv("DBGRAINS_REDIS", raising=False)
    monkeypatch.delenv("DBGRAINS_POSTGRES", raising=False)
    with TestClient(helpdesk.app) as client:
        yield client


def test_list_has_the_open_tickets_of_one_tenant_by_due_date(client: TestClient) -> None:
    for number, due in enumerate([None, "2030-05-09", "2030-05-01", "2030-05-02"]):
        client.put(f"/acme/tickets/{number}", json={"title": "Printer", "due": due})
    client.put("/acme/tickets/3", json={"title": "Printer", "status": "closed"})
    client.put("/rival/tickets/9", json={"title": "Scanner"})

    first = client.get("/acme/tickets", params={"size": 2}).json()
    second = client.get("/acme/tickets", params={"size": 2, "after": first["next"]}).json()

    assert [[ticket["number"] for ticket in page["tickets"]] for page in (first, second)] == [[2, 1], [0]]
    assert second["next"] is None


def test_malformed_cursor_is_rejected(client: TestClient) -> None:
    assert client.get("/acme/tickets", params={"after": "nonsense"}).status_code == 400
