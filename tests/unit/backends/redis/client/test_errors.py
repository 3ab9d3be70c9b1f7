"""Classification of redis-py's errors."""

import ssl

import pytest
from redis import exceptions as redis_errors

from dbgrains.backends.redis.client.errors import as_outside_of_scripts, translated
from dbgrains.backends.redis.client.url import RedisTarget
from dbgrains.errors import (
    StorageAuthError,
    StorageConfigError,
    StorageCorruptError,
    StorageError,
    StorageUnavailableError,
)

SERVER = RedisTarget.parse("redis://:s3cret@h:6379")


def untrusted() -> Exception:
    error = redis_errors.ConnectionError("Error 1 connecting to h:6379. certificate verify failed")
    error.__cause__ = ssl.SSLCertVerificationError("self-signed certificate")
    return error


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (redis_errors.ConnectionError("Error 111 connecting to h:1. Connection refused."), StorageUnavailableError),
        (redis_errors.TimeoutError("Timeout reading from h"), StorageUnavailableError),
        (TimeoutError(), StorageUnavailableError),
        (RuntimeError("unable to perform operation on <TCPTransport closed=True>"), StorageUnavailableError),
        (ConnectionResetError("reset by peer"), StorageUnavailableError),
        (redis_errors.BusyLoadingError("Redis is loading the dataset in memory"), StorageUnavailableError),
        (redis_errors.ReadOnlyError("You can't write against a read only replica."), StorageUnavailableError),
        (redis_errors.OutOfMemoryError("command not allowed"), StorageUnavailableError),
        (redis_errors.MaxConnectionsError("Too many connections"), StorageUnavailableError),
        (
            redis_errors.ResponseError("max number of clients + cluster connections reached"),
            StorageUnavailableError,
        ),
        (redis_errors.ResponseError("BUSY Redis is busy running a script."), StorageUnavailableError),
        (redis_errors.ResponseError("MISCONF Redis is configured to save RDB snapshots"), StorageUnavailableError),
        (redis_errors.ResponseError("NOREPLICAS Not enough good replicas to write."), StorageUnavailableError),
        (redis_errors.ClusterDownError("Hash slot not served"), StorageUnavailableError),
        (redis_errors.ResponseError("no upstream host"), StorageUnavailableError),
        (redis_errors.AuthenticationError("invalid username-password pair"), StorageAuthError),
        (redis_errors.NoPermissionError("User dg has no permissions"), StorageConfigError),
        (redis_errors.MovedError("3999 127.0.0.1:6381"), StorageConfigError),
        (redis_errors.ClusterCrossSlotError("Keys in request"), StorageConfigError),
        (untrusted(), StorageConfigError),
        (redis_errors.ResponseError("WRONGTYPE Operation against a key"), StorageCorruptError),
        (redis_errors.ResponseError("ERR something else"), StorageConfigError),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else str(value)[:30],
)
def test_errors_are_classified(error: Exception, kind: type[StorageError]):
    found = translated(error, SERVER, needed="+eval")

    assert type(found) is kind
    assert "redis://:***@h:6379/0" in str(found)


def test_missing_permission_names_what_to_grant():
    error = translated(
        redis_errors.NoPermissionError("no permissions to run 'evalsha'"), SERVER, needed="ACL SETUSER dg x"
    )

    assert "evalsha" in str(error)
    assert "ACL SETUSER dg x" in str(error)


def test_password_in_client_error_is_redacted():
    assert "s3cret" not in str(translated(redis_errors.ConnectionError("AUTH s3cret failed"), SERVER))


CALL_62 = "Error running script (call to f_07c5bc0ebcda8af2fd47b98579b1fcbf88f2d181): @user_script:1: "
WHERE_7 = " script: 07c5bc0ebcda8af2fd47b98579b1fcbf88f2d181, on @user_script:1."


@pytest.mark.parametrize(
    ("said", "meant", "kind"),
    [
        (
            f"{CALL_62}@user_script: 1: -READONLY You can't write against a read only replica.",
            redis_errors.ReadOnlyError,
            StorageUnavailableError,
        ),
        (
            f"{CALL_62}@user_script: 1: -OOM command not allowed when used memory > 'maxmemory'.",
            redis_errors.OutOfMemoryError,
            StorageUnavailableError,
        ),
        (
            f"{CALL_62}@user_script: 1: -MISCONF Redis is configured to save RDB snapshots",
            redis_errors.ResponseError,
            StorageUnavailableError,
        ),
        (
            f"{CALL_62}@user_script: 1: -NOREPLICAS Not enough good replicas to write.",
            redis_errors.ResponseError,
            StorageUnavailableError,
        ),
        (
            f"{CALL_62}WRONGTYPE Operation against a key holding the wrong kind of value",
            redis_errors.ResponseError,
            StorageCorruptError,
        ),
        (
            f"{CALL_62}@user_script: 1: The user executing the script can't run this command or subcommand",
            redis_errors.NoPermissionError,
            StorageConfigError,
        ),
        (
            f"{CALL_62}Script killed by user with SCRIPT KILL...",
            redis_errors.ResponseError,
            StorageUnavailableError,
        ),
        (
            f"The user executing the script can't run this command or subcommand{WHERE_7}",
            redis_errors.NoPermissionError,
            StorageConfigError,
        ),
        (
            "ACL failure in script: User u has no permissions to run the 'hset' command script: on @user_script:1.",
            redis_errors.NoPermissionError,
            StorageConfigError,
        ),
        (f"Script killed by user with SCRIPT KILL...{WHERE_7}", redis_errors.ResponseError, StorageUnavailableError),
        (
            f"WRONGTYPE Operation against a key holding the wrong kind of value{WHERE_7}",
            redis_errors.ResponseError,
            StorageCorruptError,
        ),
        (f"{CALL_62}attempt to index a nil value", redis_errors.ResponseError, StorageConfigError),
    ],
)
def test_script_errors_are_classified_alike(said: str, meant: type[Exception], kind: type[Exception]):
    error = as_outside_of_scripts(redis_errors.ResponseError(said))

    assert type(error) is meant
    assert type(translated(error, SERVER)) is kind


def test_classified_error_is_unchanged():
    error = redis_errors.ReadOnlyError(f"You can't write against a read only replica.{WHERE_7}")

    assert as_outside_of_scripts(error) is error
