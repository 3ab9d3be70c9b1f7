"""Streams between members over HTTP/2, in the wire format of gRPC.

transport     `Http2Transport`: start reading here
connection    the rules of HTTP/2, without I/O
protocol      a connection on a socket
keepalive     when a silent peer is given up
"""
