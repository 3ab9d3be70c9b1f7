"""One deployment removes a field and adds an unrelated one. Another renames a field, and accepts its whole state."""

from tests.released.programs._migrations import application

SOURCE = """
    @dataclass
    class Data:
        {}

    class Customer(Grain, transactional=True):
        data = State(Data)

        async def fill(self) -> None:
            self.data.value = Data()
"""

with application() as app:
    app.start(SOURCE.format('fax: str = "555"'), fills="1")
    for field, options in [("visits: int = 0", []), ('phone: str = ""', ["--accept", "customer.data"])]:
        code, result = app.migrate(SOURCE.format(field), "--check", *options)
        print(code, result["findings"], result["removed"], result["outdated"])
