"""A field moves into the items of a new list, which loads empty."""

from tests.released.programs._migrations import application

SOURCE = """
    @dataclass
    class Line:
        sku: str = ""

    @dataclass
    class Data:
        {}

    class Order(Grain, transactional=True):
        data = State(Data)

        async def fill(self) -> None:
            self.data.value = Data("tea")
"""

with application() as app:
    app.start(SOURCE.format('sku: str = ""'), fills="1")
    code, result = app.migrate(SOURCE.format("lines: list[Line] = field(default_factory=list)"), "--check")
    print(code, *(finding["name"] for finding in result["findings"]))
