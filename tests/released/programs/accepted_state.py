"""An operator accepts all edits of a state: a renamed field, and a new default that no stored grain reads."""

from tests.released.programs._migrations import application

SOURCE = """
    @dataclass(frozen=True)
    class Data:
        limit: int
        {field}: int = 0

    class Account(Grain, transactional=True):
        data = State(Data, default=Data({limit}))

        async def fill(self) -> None:
            self.data.value = Data(1, 500)
"""

with application() as app:
    app.start(SOURCE.format(field="amount", limit=10), fills="1")
    code, result = app.migrate(SOURCE.format(field="cents", limit=20), "--check", "--accept", "account.data")
    print(code, result["findings"])
