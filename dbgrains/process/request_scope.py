"""Detects code that runs for a web request or a Celery task.

Django imports its views during the first request, so even module-level code can see that request's context variables.
The frameworks have no common flag for this, but their handlers are on the stack.
"""

import decimal
from contextvars import Context, copy_context
from typing import Final

from dbgrains.util.stacks import is_called_from

_HANDLERS: Final = frozenset(
    {
        ("django.core.handlers.exception", "inner"),  # wraps each middleware and view
        ("asgiref.sync", "thread_handler"),  # a synchronous view under ASGI
        ("flask.app", "wsgi_app"),
        ("celery.app.trace", "trace_task"),
    }
)


def is_in_request() -> bool:
    return is_called_from(_HANDLERS)


def lasting_context() -> Context:
    """The context variables that may outlive the caller. In a request, these are only the settings of `decimal`."""
    if not is_in_request():
        return copy_context()
    context = Context()
    context.run(decimal.setcontext, decimal.getcontext())
    return context
