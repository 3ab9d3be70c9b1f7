# The booking service on one host: Redis, and a container with two members.
#
#   echo "REDIS_PASSWORD=$(openssl rand -hex 24)" >> deploy/.env            once; without it, Redis has no password
#   docker compose -f deploy/compose.yaml up --build --wait                 http://localhost:8000/concerts/jazz
#   docker compose -f deploy/compose.yaml exec booking dbgrains doctor      check the configuration
#
# A reverse proxy in front of port 8000 adds HTTPS.

name: booking

services:
  redis:
    image: redis:8
    # noeviction: dropping a lease or state is data loss. everysec: a Redis crash can lose up to two seconds.
    command: >
      redis-server --dir /data --save "" --appendonly yes --appendfsync everysec
      --maxmemory 600mb --maxmemory-policy noeviction --bind 0.0.0.0 --protected-mode no
      --requirepass "${REDIS_PASSWORD:-}"
    environment:
      # Unset without a password, because redis-cli would log in with an empty one.
      - REDISCLI_AUTH${REDIS_PASSWORD:+=${REDIS_PASSWORD:-}}
    volumes: [redis-data:/data]
    # Check the output: redis-cli also exits with 0 while Redis is still loading its data.
    healthcheck:
      test: ["CMD-SHELL", "redis-cli ping | grep -q PONG"]
      interval: 1s
      timeout: 3s
      retries: 30
      start_period: 10m
    restart: unless-stopped

  booking:
    image: booking
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      network: host # some engines disable the network for builds by default
    command: ["--workers", "2"] # members in one container use loopback, so they need no fixed port or TLS
    environment:
      DBGRAINS_REDIS: redis://:${REDIS_PASSWORD:-}@redis:6379
      DBGRAINS_PROGRAM: booking:new_cluster # for `dbgrains doctor` and the other commands
      DBGRAINS_PROCESS_LOCK_FOLDER: /run/dbgrains
    volumes: [process-locks:/run/dbgrains] # a restarted container takes over without waiting for the old leases
    ports: ["127.0.0.1:8000:8000"]
    depends_on: {redis: {condition: service_healthy}}
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/health/readyz', timeout=2)"]
      interval: 5s
      timeout: 5s
      start_period: 60s
    restart: unless-stopped
    stop_grace_period: 35s # 10 s for open requests, 15 s for shutdown_timeout_s, and a margin
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  process-locks:
  redis-data:
