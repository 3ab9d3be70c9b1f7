"""The grpcio transport takes a backlog out of grpcio, so that its age is known."""

import asyncio

import pytest
from grpc import aio

from dbgrains.remote.transport.grpcio.connection import _StreamEnd
from dbgrains.testing import virtual_clock

FRAMES = [bytes([number]) for number in range(50)]


class Backlog:
    """A stream whose frames have all arrived."""

    def __init__(self, breaks):
        self._frames, self._breaks = iter(FRAMES), breaks

    async def read(self):
        await asyncio.sleep(0)
        frame = next(self._frames, aio.EOF)
        if frame is aio.EOF and self._breaks:
            raise OSError("reset")
        return frame


class SlowReceiver:
    def __init__(self, end):
        self._end = end
        end.now = asyncio.get_running_loop().time
        self.arrivals = {}
        self.ended = asyncio.get_running_loop().create_future()

    def frame_received(self, frame):
        self.arrivals[frame] = self._end.arrived_at
        self._end.pause()
        asyncio.get_running_loop().call_later(0.1, self._end.resume)

    def stream_ended(self, error):
        self.ended.set_result(error)


@pytest.mark.parametrize("breaks", [False, True])
def test_backlog_keeps_order_and_age(breaks):
    async def scenario():
        end = _StreamEnd(Backlog(breaks), "peer", ())
        end.set_receiver(receiver := SlowReceiver(end))
        end.resume()

        assert await receiver.ended == ("the stream to peer broke: reset" if breaks else None)
        assert list(receiver.arrivals) == FRAMES
        assert receiver.arrivals[FRAMES[-1]] < 0.5

    virtual_clock.run(scenario())
