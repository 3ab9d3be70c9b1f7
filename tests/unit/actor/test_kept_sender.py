"""The sender of a request can be kept in a collection, and found again."""

from dbgrains import ActorSystem, Props


async def test_the_sender_of_a_request_is_a_key_for_that_request_only():
    waiting = {}

    def receive(context):
        if isinstance(context.message, str):
            waiting[context.sender] = context.message
            context.respond((waiting[context.sender], len(waiting)))

    async with ActorSystem() as system:
        pid = system.root.spawn(Props.from_function(receive))

        assert [await system.root.request_async(pid, text) for text in "ab"] == [("a", 1), ("b", 2)]
