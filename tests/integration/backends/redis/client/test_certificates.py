"""The file of trusted CAs changes while a member is connected."""

import pytest
import trustme

from dbgrains import Cluster, Grain, State
from dbgrains.testing.redis_server import DebianRedis

pytestmark = [pytest.mark.redis_server, pytest.mark.skipif(DebianRedis.binary() is None, reason="needs redis-server")]


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add(self) -> int:
        self.balance.value += 1
        return self.balance.value


def issue(authority, path):
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(path)
    return str(path)


def renew(redis, trusted):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(trusted, append=True)
    pem = issue(authority, trusted.with_name("new.pem"))
    redis.reply_to("CONFIG", "SET", "tls-cert-file", pem, "tls-key-file", pem)


def delete(_, trusted):
    trusted.unlink()


@pytest.mark.parametrize("change", [renew, delete])
async def test_member_reconnects(change, tmp_path):
    authority, trusted = trustme.CA(), tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(trusted)
    pem = issue(authority, tmp_path / "old.pem")
    async with (
        DebianRedis(tls=(pem, pem, str(trusted)), skip_quarantine=True) as redis,
        Cluster("bank", kinds=[Account], redis=f"{redis.url}?ssl_ca_certs={trusted}") as cluster,
    ):
        await cluster.grain(Account, "ada", timeout=30).add()

        change(redis, trusted)
        redis.reply_to("CLIENT", "KILL", "TYPE", "normal")

        assert await cluster.grain(Account, "ada", timeout=30, idempotency_key="second").add() == 2
