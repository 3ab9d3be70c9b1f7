"""An upgrade function forgets a field, so a migration would store 0 over 500."""

from tests.released.programs._migrations import application

SOURCE = """
    @dataclass
    class Data:
        name: str = ""
        cents: int = 0

    def upgrade(old: Data) -> Data:
        return Data(name=old.name.title())

    class Account(Grain, transactional=True):
        data = State(Data{})

        async def fill(self) -> None:
            self.data.value = Data("ada", 500)
"""

with application() as app:
    app.start(SOURCE.format(""), fills="1")
    code, result = app.migrate(SOURCE.format(", upgrade=upgrade"), "--check")
    print(code, *(finding["name"] for finding in result["findings"]))
