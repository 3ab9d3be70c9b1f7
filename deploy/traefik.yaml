# The booking service on the internet, behind Traefik: a file for its file provider. See docs/operations/security.md.
#
# Run the service on the same host:  uvicorn booking:app --host 127.0.0.1 --port 8000 --proxy-headers

http:
  routers: # all other paths return 404, including /health, /metrics and /dashboard
    booking:
      rule: Host(`booking.example.com`) && PathPrefix(`/concerts/`)
      entryPoints: [websecure]
      middlewares: [booking-calls, booking-open, booking-size]
      service: booking
      tls: {}
    booking-events: # event streams bypass the buffering middleware, which would delay them
      rule: Host(`booking.example.com`) && Method(`GET`) && PathRegexp(`^/concerts/[^/]+/events$`)
      entryPoints: [websecure]
      middlewares: [booking-calls, booking-open]
      service: booking
      tls: {}

  middlewares:
    booking-calls:
      rateLimit: {average: 20, burst: 40}
    booking-open:
      inFlightReq: {amount: 20, sourceCriterion: {ipStrategy: {depth: 0}}}
    booking-size:
      buffering: {maxRequestBodyBytes: 65536}

  services:
    booking:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:8000
