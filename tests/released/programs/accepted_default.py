"""An operator accepts the finding about a state's new default. A renamed field of that state is another finding."""

from tests.released.programs._migrations import application

SOURCE = """
    @dataclass(frozen=True)
    class Data:
        limit: int
        {field}: int = 0

    class Account(Grain, transactional=True):
        name = State(str, default="")
        data = State(Data, default=Data({limit}))

        async def fill(self) -> None:
            self.name.value = "ada"
            if self.context.identity == "saved":
                self.data.value = Data(1, 500)
"""

with application() as app:
    for identity in ("saved", "unsaved"):
        app.start(SOURCE.format(field="amount", limit=10), fills=identity)
    code, result = app.migrate(SOURCE.format(field="cents", limit=20), "--check", "--accept", "account.data")
    print(code, *(finding["name"] for finding in result["findings"]))
