"""A login that is refused after startup is an outage, although it is also a ConfigError."""

import grpc

from dbgrains import StorageAuthError, StorageUnavailableError
from dbgrains.asgi.http_errors import http_status
from dbgrains.errors.bugs import is_bug
from dbgrains.errors.refused_login import refused_login
from dbgrains.grpc_server.status import code_of
from dbgrains.remote.failure import decode_failure, encode_failure
from dbgrains.serialization.exceptions import failure_copy, recorder


def test_refused_login_counts_as_outage():
    error = refused_login("wrong password")

    assert (http_status(error), code_of(error), is_bug(error)) == (503, grpc.StatusCode.UNAVAILABLE, False)
    assert type(decode_failure(encode_failure(1, error))) is StorageUnavailableError


def test_replayed_step_failure_is_both_errors():
    replayed = failure_copy.decode_failure(recorder.encode_failure(refused_login("wrong password")))

    assert isinstance(replayed, StorageAuthError)
    assert isinstance(replayed, StorageUnavailableError)
