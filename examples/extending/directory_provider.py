"""Discovery through a shared directory. Each member has a file, and is listed while it keeps touching that file.

    Cluster(..., redis=url, provider=DirectoryProvider(Path("/shared/members")))

Files have no compare-and-swap, so members may see different lists. Use this provider only together with Redis, whose
leases prevent duplicate activations. If your client blocks for longer than these file operations, give it a dedicated
thread: the default executor may be busy for longer than a lease.
"""

import contextlib
import json
import os
import time
from pathlib import Path

from dbgrains import ClusterServices, Member
from dbgrains.backends.discovery.refresh_loop import RefreshLoop


class DirectoryProvider:
    def __init__(self, root: Path) -> None:
        self.root = root

    async def start(self, services: ClusterServices) -> None:
        self.services, self.loop = services, RefreshLoop()
        self.directory = self.root / services.cluster_name
        self.directory.mkdir(parents=True, exist_ok=True)
        self.file = self.directory / f"{services.member.id}.json"
        if not services.is_client:
            for member in self.members():  # a new member replaces an older one with its address
                if member.address == services.member.address:
                    self.directory.joinpath(f"{member.id}.json").unlink(missing_ok=True)
            new = self.file.with_suffix(".new")  # readers must not see a partial file
            me = services.member
            new.write_text(json.dumps({"address": me.address, "kinds": sorted(me.kinds), "labels": dict(me.labels)}))
            new.replace(self.file)
        await self.refresh()
        self.loop.start(services, self.refresh)  # runs at the renewal interval, and retries after errors

    async def stop(self, *, graceful: bool) -> None:
        await self.loop.stop()
        if graceful and not self.services.is_client:
            self.file.unlink(missing_ok=True)

    async def refresh(self) -> bool:
        if not self.services.is_client:
            try:
                os.utime(self.file)
            except FileNotFoundError:
                self.services.lost("its file was removed")
                return False
        self.services.members_seen(self.members())
        return True

    def members(self) -> list[Member]:
        members = []
        for path in sorted(self.directory.glob("*.json")):
            with contextlib.suppress(FileNotFoundError, ValueError, KeyError):  # just removed, or not a member's file
                if time.time() - path.stat().st_mtime < self.services.config.lease.ttl_s:
                    entry = json.loads(path.read_text())
                    members.append(Member(path.stem, entry["address"], frozenset(entry["kinds"]), entry["labels"]))
        return members
