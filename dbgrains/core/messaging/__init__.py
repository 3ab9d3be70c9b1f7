"""The caller's side of a grain call: locates the grain, sends the request, and retries it.

client, grain_client   where a call starts, outside and inside a grain. Start with `MessagingClient._send_request`
call                   the future that the caller awaits, and its timeout errors
dispatcher             sends each attempt. `Dispatcher.failed` decides whether a failed call is retried
route                  keeps the calls to one grain in order while it is located and they are retried
target_search, retry   which member a route tries next, and the rules for backoff and redirects
leaving_members        opens routes for the calls in flight to a member that leaves
location_cache         which member hosts each remote grain
placement              which member should host a new activation
relay                  reaches a member through a third one
store_and_forward      buffers the one-way calls of grains
digest                 detects an idempotency key that is reused for another message
message_check          warns of local messages that could not be sent to another process
"""
