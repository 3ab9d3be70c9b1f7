"""What commands print and return under an access policy."""

import asyncio
import subprocess
import sys

import pytest

from tests.support.secured_shop import Treasury, secured_shop


@pytest.mark.parametrize(
    ("role", "command", "exit_code", "text"),
    [
        ("cart", "events", 1, "may not look"),
        ("cart", "events --follow", 1, "may not look"),
        ("cart", "topics --json", 1, "AccessDeniedError"),
        ("cart", "doctor --json", 1, "use the certificate of a viewer"),
        ("viewer", "why treasury/main --state", 1, "may not operate"),
        ("viewer", "topics news", 0, "0 subscribers"),
        ("viewer", "topics --dead-letters", 2, "may not operate"),
        ("operator", "topics news --redeliver all", 0, "0 of 0 dead letters"),
        ("fulfil", "call order/17 fulfil", 0, "order.fulfil/17/"),
        ("fulfil", "call order/17 refund", 2, "may not call kind 'order.refund'"),
    ],
)
async def test_command_applies_the_role(tmp_path, role, command, exit_code, text):
    async with secured_shop(tmp_path) as shop:
        await (await shop.member()).grain(Treasury, "main").pay(1)
        tls = shop.tls(role)
        line = [sys.executable, "-m", "dbgrains", *command.split(), "--cluster", "shop", "--redis", shop.redis_url]
        line += ["--tls-ca", tls.ca_path, "--tls-certificate", tls.certificate_path, "--tls-key", tls.key_path]

        done = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, timeout=60)

    assert text in done.stdout + done.stderr
    assert done.returncode == exit_code
