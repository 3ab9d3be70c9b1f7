"""A PID created before its process had an address gains that address when it is serialized."""

from dataclasses import dataclass

import pytest
from pydantic import BaseModel

from dbgrains.actor.pid import LOCAL_ADDRESS, PID
from dbgrains.remote.serializer import Serializers


@dataclass(frozen=True)
class Ask:
    reply_to: PID
    others: set[PID]


class AskModel(BaseModel):
    reply_to: PID
    others: set[PID]


@pytest.mark.parametrize("cls", [Ask, AskModel])
def test_local_pid_gains_address(cls):
    serializers = Serializers()
    serializers.register(cls)
    serializers.identity.address, serializers.identity.member_id = "here:1", "m1"
    local, far = PID(LOCAL_ADDRESS, "$1"), PID("far:2", "$1")
    message = cls(reply_to=local, others={local, far})

    wire, payload = serializers.encode(message)

    outside = PID("here:1", "$1", "m1")
    assert serializers.decoder(wire)(payload) == cls(reply_to=outside, others={outside, far})
    assert message == cls(reply_to=local, others={local, far})
