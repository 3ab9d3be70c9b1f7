"""A copy under another name, and a hand-written line of an old version."""

import json

from tests.released.programs._migrations import application

SOURCE = """
    class Account(Grain, transactional=True):
        city = State(str, default="")
        cents = State(int, default=0)

        async def fill(self) -> None:
            self.city.value = self.city.value or "Rom"
            self.cents.value += 100
"""

with application() as app, app.running(SOURCE, fills="ada"):
    line = json.loads(app.state(SOURCE, "get", "account/ada")[1])
    copy = line | {"grain": "account/ben", "version": 0}
    stale = {"grain": "account/ada", "version": 7, "state": {"city": "Oslo"}}
    print(*app.state(SOURCE, "put", "-", given=json.dumps([copy, stale])), end="")
    print(json.loads(app.state(SOURCE, "get", "account/ben")[1])["state"])
