"""The built-in transport: streams between members over HTTP/2, in gRPC's wire format.

transport     `Http2Transport`. Start here
connection    the HTTP/2 state machine, without I/O
protocol      connects that state machine to a socket
keepalive     decides when a silent peer is declared unreachable
"""
