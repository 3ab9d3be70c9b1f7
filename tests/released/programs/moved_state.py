"""A state becomes a field of another one, which loads with its default."""

from tests.released.programs._migrations import application

OLD = """
    class Order(Grain, transactional=True):
        tenant = State(str, default="")
        status = State(str, default="open")

        async def fill(self) -> None:
            self.status.value = "paid"
"""

NEW = """
    @dataclass
    class Data:
        status: str = "open"

    class Order(Grain, transactional=True):
        tenant = State(str, default="")
        data = State(Data)
"""

with application() as app:
    app.start(OLD, fills="1")
    code, result = app.migrate(NEW, "--check")
    print(code, *(finding["name"] for finding in result["findings"]))
