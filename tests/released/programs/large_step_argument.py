"""Steps with large, deep or renamed arguments are replayed after a wait. Only a mutated argument is reported."""

from dataclasses import dataclass, field
from datetime import date

from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, workflow
from dbgrains.testing import virtual_clock

loaded, executions = [], []


@dataclass
class Price:
    cents: int = field(metadata={"stored_as": "amount"})


def rows_with(last):
    return [*({"id": number, "tags": ["a", "b"], "address": {"city": None}} for number in range(1000)), last]


def nested(value, depth):
    return {"child": nested(value, depth - 1)} if depth else value


async def load(name: str, rows: list) -> int:
    loaded.append(name)
    if name == "mutated":
        rows[500]["tags"].append("c")
    return len(rows)


class Import(Grain):
    @workflow
    async def run(self) -> list[int]:
        executions.append(None)
        last_rows = {
            "json": {},
            "date": date(2030, 5, 1),
            "renamed": Price(5),
            "deep": nested(Price(5), 50),
            "mutated": {},
        }
        counts = [await workflow.step(name, load, name, rows_with(last)) for name, last in last_rows.items()]
        await workflow.wait("continue")
        return counts


async def main():
    async with Cluster("shop", kinds=[Import]) as cluster:
        run = await cluster.grain(Import, "17").run.start()
        await cluster.pass_time(3600)
        await run.signal("continue")
        counts = await run.result()
    print(counts, loaded, "replayed:", len(executions) > 1)


with capture_logs() as logs:
    virtual_clock.run(main())
print("reported:", [one["step"] for one in logs if "arguments changed" in one["event"]])
