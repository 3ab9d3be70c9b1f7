# Redis, three members and a load driver. docs/guides/compose-demo.md walks through them.
#
#   docker compose up --build                                     watch the rates that `load` prints
#   docker compose up -d --no-recreate --scale member=5 member    five members, without restarting the others
#   docker compose up -d --build                                  rebuild the image after a code change
#   docker compose kill -s KILL member                            kill all members; `docker kill` kills one
#   docker compose stop load                                      read every counter and report lost writes
#
# REDIS_PASSWORD, in the environment or in .env, gives Redis a password. It must be safe in a URL.

name: dbgrains-demo

x-node: &node
  image: dbgrains-demo
  build:
    context: .
    # Installing the packages needs a network; some engines disable it for builds by default.
    network: host
  depends_on:
    redis:
      condition: service_healthy

services:
  redis:
    image: redis:8
    # noeviction: evicting a lease or record is data loss. The append-only file lets acknowledged writes survive a
    # restart. With `everysec`, a crash can lose up to two seconds; `always` loses nothing, but syncs on every write.
    command: >
      redis-server --dir /data --save "" --appendonly yes --appendfsync everysec
      --maxmemory 600mb --maxmemory-policy noeviction --bind 0.0.0.0 --protected-mode no
      --requirepass "${REDIS_PASSWORD:-}"
    environment:
      # Unset without a password, because redis-cli would log in with an empty one.
      - REDISCLI_AUTH${REDIS_PASSWORD:+=${REDIS_PASSWORD:-}}
    volumes:
      - redis-data:/data
    # Check the output: redis-cli also exits with 0 while Redis is still loading its data.
    healthcheck:
      test: ["CMD-SHELL", "redis-cli ping | grep -q PONG"]
      interval: 1s
      timeout: 3s
      retries: 30
      start_period: 10m
    restart: unless-stopped

  member:
    <<: *node
    # --insecure: no TLS between members, because the Compose network is private.
    # On a shared network, set RemoteConfig.tls instead.
    command: >
      dbgrains.demo.member --redis redis://:${REDIS_PASSWORD:-}@redis:6379
      --host 0.0.0.0 --insecure --ready-file /tmp/ready
    # With shared process locks, the others take over from a killed member without waiting for its lease.
    environment:
      DBGRAINS_PROCESS_LOCK_FOLDER: /run/dbgrains
    volumes:
      - process-locks:/run/dbgrains
    deploy:
      replicas: 3
    # The member touches the file every second while it has joined and its event loop is responsive.
    healthcheck:
      test: ["CMD", "sh", "-c", "test $$(( $$(date +%s) - $$(stat -c %Y /tmp/ready) )) -lt 5"]
      interval: 2s
      timeout: 3s
      retries: 5
      start_period: 20s
    # Restarts a member that cannot reach Redis at startup (exit code 69), and also one that was drained.
    # `on-failure` would leave all members stopped after a reboot, because they exit with 0.
    restart: unless-stopped
    # A leaving member drains within ClusterConfig.shutdown_timeout_s, 15 s by default.
    stop_grace_period: 20s

  load:
    <<: *node
    command: dbgrains.demo.driver --redis redis://:${REDIS_PASSWORD:-}@redis:6379
    depends_on:
      redis:
        condition: service_healthy
      member:
        condition: service_healthy
    # It finishes the calls in flight and then reads every counter, with up to a minute of retries.
    stop_grace_period: 120s

volumes:
  process-locks:
  redis-data:
