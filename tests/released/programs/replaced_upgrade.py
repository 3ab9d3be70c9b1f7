"""A second upgrade function replaces the first instead of following it, so no value gets both."""

from tests.released.programs._migrations import application

SOURCE = """
    def to_cents(dollars: int) -> int:
        return 100 * dollars

    def with_tax(cents: int) -> int:
        return cents * 5 // 4

    class Account(Grain, transactional=True):
        total = State(int, default=0, upgrade={})

        async def fill(self) -> None:
            self.total.value = 500
"""

with application() as app:
    app.start(SOURCE.format("to_cents"), fills="1")
    code, result = app.migrate(SOURCE.format("with_tax"), "--check")
    print(code, *(finding["name"] for finding in result["findings"]))
