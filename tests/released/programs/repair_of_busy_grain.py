"""An operator corrects the city of an account that takes a payment meanwhile."""

import json

import dbgrains
from tests.released.programs._migrations import application

SOURCE = """
    class Account(Grain, transactional=True):
        city = State(str, default="")
        cents = State(int, default=0)

        async def fill(self) -> None:
            self.city.value = self.city.value or "Rom"
            self.cents.value += 100
"""

FLAGS = [] if dbgrains.__version__ in ("0.8.0", "0.9.0") else ["--merge"]

with application() as app:
    app.start(SOURCE, fills="ada")
    _, line = app.state(SOURCE, "get", "account/ada")
    with app.running(SOURCE, fills="ada"):
        print(*app.state(SOURCE, "put", "-", *FLAGS, given=line.replace("Rom", "Rome")), end="")
    print(json.loads(app.state(SOURCE, "get", "account/ada")[1])["state"])
