"""The member of a topic crashes, and nothing is published for ten seconds."""

from tests.released.programs._topic_host import crash, end_host

end_host(crash, announces_next=True)
