"""Right upgrade functions: one resets a field by name, one is added after it, and one is renamed and accepted."""

from tests.released.programs._migrations import application

SOURCE = """
    @dataclass
    class Data:
        cents: int = 0
        failures: int = 0

    def unlock(old: Data) -> Data:
        return Data(cents=old.cents, failures=0)

    def clear_failures(old: Data) -> Data:
        return unlock(old)

    def to_cents(old: Data) -> Data:
        return Data(100 * old.cents, old.failures)

    class Account(Grain, transactional=True):
        data = State(Data, upgrade={})

        async def fill(self) -> None:
            self.data.value = Data(5, 3)
"""

with application() as app:
    app.start(SOURCE.format(None), fills="1")
    app.start(SOURCE.format("unlock"), fills="2")
    for upgrade, options in [
        ("unlock", []),
        ("{1: unlock, 2: to_cents}", []),
        ("clear_failures", ["--accept", "account.data"]),
    ]:
        code, result = app.migrate(SOURCE.format(upgrade), "--check", *options)
        print(code, result["findings"], result["outdated"])
