"""A client subscribes with `on_gap`, and then the topic's member ends."""

from tests.released.programs._failing_topics import show, simulate


def end_host(end, *, announces_next):
    """`end` gets the member. `announces_next`: print a line before the next message is published."""

    async def scenario(sim, host, store):
        web = await sim.add_client("web")
        run, publisher = web.process.run, web.cluster.publisher()
        await run(web.cluster.subscribe("room", show, on_gap=lambda gap: print("gap", gap.sequence, gap.missing)))
        await run(publisher.publish("room", "before", wait_for="delivered"))
        await sim.add_member("other")
        await sim.sleep(3)
        await end(host)
        await sim.sleep(10)
        if announces_next:
            print("publishing")
        await run(publisher.publish("room", "after", wait_for="delivered"))

    simulate(scenario)


async def crash(member):
    member.crash()
