"""A crash of a topic's member causes one gap, and a graceful shutdown none."""

from tests.released.programs._topic_host import crash, end_host

end_host(crash, announces_next=False)
end_host(lambda member: member.leave(), announces_next=True)
