"""A member with a persistent topic, for any release: python -m tests.multiprocess.pubsub.publish_member REDIS_URL"""

import sys
from datetime import timedelta

import dbgrains
from dbgrains import Cluster, ClusterConfig, Topics, run
from dbgrains.testing.member_process import announce, parent_gone


def shop(redis_url, **settings):
    topics, config = Topics(keep={"bookings": timedelta(days=1)}), ClusterConfig(request_timeout_s=30)
    return Cluster("shop", redis=redis_url, config=config, extensions=[topics], **settings)


async def serve(cluster):
    await cluster.publisher().publish("bookings", -1)  # activates the topic here
    announce(package=dbgrains.__file__)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(shop(sys.argv[1]), until=serve))
