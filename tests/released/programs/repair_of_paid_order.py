"""A script cancels an unpaid order, which is paid meanwhile. It then puts the unedited line back, and a current one."""

import json

from tests.released.programs._migrations import application

SOURCE = """
    class Account(Grain, transactional=True):
        status = State(str, default="")
        payments = State(int, default=-1)

        async def fill(self) -> None:
            self.status.value = "open"
            self.payments.value += 1
"""

with application() as app:
    app.start(SOURCE, fills="ada")
    _, unpaid = app.state(SOURCE, "get", "account/ada")
    with app.running(SOURCE, fills="ada"):
        shipped = app.state(SOURCE, "get", "account/ada")[1].replace('"open"', '"shipped"')
        for line in (unpaid.replace('"open"', '"cancelled"'), unpaid, shipped, shipped):
            print(*app.state(SOURCE, "put", "-", given=line), end="")
    print(json.loads(app.state(SOURCE, "get", "account/ada")[1])["state"])
