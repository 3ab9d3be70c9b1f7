"""A call filter, as the type checkers see it."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar, assert_type

from dbgrains import Cluster, Grain, GrainContext, Interceptor
from dbgrains.core.grains.method import GrainMethod

R = TypeVar("R")


class Audit(Interceptor):
    async def start(self, cluster: Cluster) -> None: ...

    async def stop(self) -> None: ...

    def around_request(self, request: R) -> R:
        return request

    def around_method(
        self, method: GrainMethod
    ) -> Callable[[GrainContext, Mapping[str, str]], AbstractContextManager[object]]:
        return lambda context, headers: nullcontext((method.full_name, context.identity, headers))


class Worker(Grain):
    async def host(self) -> str:
        return assert_type(self.context.cluster.member_id, str)


cluster = Cluster("shop", kinds=[Worker], extensions=[Audit()])
