"""The database is flushed while a function is subscribed to an idle topic."""

from dbgrains import TopicsConfig
from tests.released.programs._failing_topics import show, simulate


async def scenario(sim, member, store):
    await member.process.run(member.cluster.subscribe("room", show))
    await sim.sleep(10)
    store.forget("room")
    sim.primary.flush()
    await sim.sleep(10)
    await member.process.run(member.cluster.publisher().publish("room", "after", wait_for="delivered"))


simulate(scenario, TopicsConfig(idle_timeout_s=2))
