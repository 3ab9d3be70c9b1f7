"""An operator corrects the city of an account that takes a payment meanwhile."""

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

with application() as app:
    app.start(SOURCE, fills="ada")
    _, line = app.state(SOURCE, "get", "account/ada")
    with app.running(SOURCE, fills="ada"):
        print(*app.state(SOURCE, "put", "-", given=line.replace("Rom", "Rome")), end="")
    print(json.loads(app.state(SOURCE, "get", "account/ada")[1])["state"])
