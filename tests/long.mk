# Long runs, included by the Makefile. `make long` lists them; `make long NAME=chaos` and `make chaos` start one.

LONG_RUNS := age bench-page chaos collector compose-test deposits fuzz maintenance matrix migration mutants orders packages \
    peers proof registries rehearsal reminders repairs rolling sim soak states stops twins workflows
PEERS ?= remote_peers producer durable_http transfers workflows steady_state outbox delays tenants
PEERS_ENV ?= .matrix/peers
OPTIMIZED := .matrix/optimized
PEERS_PYTHON ?= $(if $(shell command -v micromamba),$(OPTIMIZED)/bin/python,$(PYTHON))
BENCH_WITH_PEERS = PATH="$(abspath $(PEERS_ENV))/bin:$$PATH" $(PEERS_ENV)/bin/python -m benchmarks

.PHONY: $(LONG_RUNS) peers-env

bench-page: peers-env  ## measure the published results, tables and chart again, in 30 to 50 idle minutes; ARGS=workflows
	$(BENCH_WITH_PEERS) --page --peers $(ARGS)

chaos: $(VENV)/.dev  ## inject faults into real processes and servers, and print a table; ARGS="--rows 1,11 --lease default"
	$(BIN)/python -m tests.long.chaos $(ARGS)

collector: $(VENV)/.dev  ## test traces with a real OpenTelemetry Collector; building it needs Go and 10 minutes
	cd tests/long/collector && CGO_ENABLED=0 go build -o ../../build/collector .
	DBGRAINS_COLLECTOR=$(CURDIR)/build/collector $(BIN)/python -m pytest -q tests/multiprocess/telemetry/test_tracing.py $(ARGS)

compose-test: $(VENV)/.dev  ## run compose.yaml in Docker under load, kill a member, restart Redis; test PID 1
	$(BIN)/python -m tests.long.compose
	$(BIN)/python -m tests.long.compose.pid1

migration: $(VENV)/.dev  ## migrate 200,000 grains under load, through a killed member and command; ARGS="--store postgres"
	$(BIN)/python -m tests.multiprocess.cli.migration_under_load $(ARGS)

deposits: $(VENV)/.dev  ## make 10,000 keyed deposits through repeated kill -9, and check the sum; ARGS="--store postgres"
	$(BIN)/python -m tests.multiprocess.state.deposits $(ARGS)

fuzz: $(VENV)/.dev  ## fuzz each parser and the gateway for 10 minutes; ARGS="--seconds 60 --only http2 gateway"
	@$(PIP) install --quiet "atheris>=3.0" "schemathesis>=4.32"
	nice -n 10 $(BIN)/python -m tests.long.fuzz $(ARGS)

maintenance: $(VENV)/.dev | .matrix/postgres  ## check the manual's planned maintenance on real servers, in 7 minutes; ARGS=postgres
	@$(BIN)/python -m tests.long.maintenance $(ARGS)

# The target of a major upgrade.
.matrix/postgres:
	micromamba create --yes --quiet --prefix $(abspath $@) --override-channels --channel conda-forge postgresql=18

matrix:  ## test with the lowest dependency versions, or on asyncio's own event loop; ARGS=floor, floor-smoke or asyncio
	$(PYTHON) -m tests.long.matrix $(ARGS)

mutants: $(VENV)/.dev  ## mutation testing: list the mutants that no test kills; ARGS="dbgrains/state --count 100"
	@$(BIN)/python -m tests.long.mutants $(ARGS)

orders: $(VENV)/.dev  ## check every order of four events around one grain for a double activation; ARGS="--events 5"
	nice $(BIN)/python -m tests.simulation.lookups.model_check $(ARGS)

packages: $(VENV)/.dev  ## install wheel, sdist and git URL, and run the README's first program
	$(BIN)/python -m tests.long.matrix.packages $(ARGS)

peers: peers-env  ## benchmark against other actor libraries, Celery, Restate and DBOS; PEERS=durable_http
	$(BENCH_WITH_PEERS) $(PEERS) --peers $(ARGS)

# conda-forge builds CPython with PGO and LTO. pyenv does not, which costs about a fifth of the speed.
$(OPTIMIZED)/bin/python:
	micromamba create --yes --quiet --prefix $(abspath $(OPTIMIZED)) --override-channels --channel conda-forge python=3.15

peers-env: $(filter $(OPTIMIZED)/%,$(PEERS_PYTHON))
	@test -x $(PEERS_ENV)/bin/python || $(PEERS_PYTHON) -m venv $(PEERS_ENV)
	@$(PEERS_ENV)/bin/python -m pip install --quiet --upgrade --editable ".[cli,embedded,hiredis,postgres,web]" \
	    rich psutil grpcio opentelemetry-sdk trustme casty celery lapinbeam thespian xoscar dbos restate-sdk "granian>=3"
	-@npm install --silent --ignore-scripts --prefix $(PEERS_ENV) @restatedev/restate-server && \
	    ln -sf $(abspath $(PEERS_ENV))/node_modules/@restatedev/restate-server-*/bin/restate-server $(PEERS_ENV)/bin/
	-@command -v wrk >/dev/null || apt-get install --yes --quiet wrk

proof: $(VENV)/.dev  ## check call histories under random faults for linearizability; ARGS="--minutes 60"
	@$(BIN)/python -m tests.long.chaos.proof $(ARGS)

registries: $(VENV)/.dev  ## test providers on real Consul and Kubernetes servers; ARGS="test consul", storm, times or costs
	$(BIN)/python -m tests.long.registries $(if $(ARGS),$(ARGS),test)

rehearsal: $(VENV)/.dev  ## take the bank from 0.11.0 through a year's events, and audit it; ARGS="--store redis --size 10000"
	@$(BIN)/python -m tests.long.chaos.rehearsal $(ARGS)

reminders: $(VENV)/.dev  ## run 100,000 reminders through a killed member, a Redis outage and a shutdown; ARGS="--count 1000"
	$(BIN)/python -m tests.multiprocess.jobs.reminders.campaign $(ARGS)

repairs: $(VENV)/.dev  ## load, read and repair 200,000 grains with `dbgrains state`; ARGS="--store postgres --grains 20000"
	$(BIN)/python -m tests.multiprocess.cli.state_at_scale $(ARGS)

rolling: $(VENV)/.dev  ## count failed calls in 20 rolling restarts under load; ARGS="--runs 2 --released 0.11.0 --contracts"
	$(BIN)/python -m tests.multiprocess.core.cluster.rolling_restart $(ARGS)

sim: $(VENV)/.dev  ## simulate 142,000 fault schedules and 15,000 workflows; ARGS="--first 20000 --seeds 1000"
	nice $(BIN)/python -m tests.simulation.core.cluster.campaign $(ARGS)
	nice $(BIN)/python -m tests.simulation.core.membership.campaign $(ARGS)
	nice $(BIN)/python -m tests.simulation.lookups.campaign $(ARGS)
	nice $(BIN)/python -m tests.simulation.workflows.generated $(ARGS)
	nice $(BIN)/python -m tests.simulation.workflows.edits $(ARGS)
	nice $(BIN)/python -m tests.simulation.workflows.cancellation $(ARGS)
	nice $(BIN)/python -m tests.simulation.state.keyed_calls $(ARGS)
	DBGRAINS_RESTART_ROUNDS=10000 nice $(BIN)/python -m pytest -q tests/unit/workflows/test_restart.py -k storage
	DBGRAINS_ACROSS_SEEDS=200 nice $(BIN)/python -m pytest -q tests/simulation/state/across/test_storm.py

age: $(VENV)/.dev  ## look for leaks in two weeks of virtual time; HOURS=24 shortens each week
	$(BIN)/python -m tests.long.soak.age $(HOURS)

soak: age  ## also look for leaks in a monitored deployment under load, for 30 minutes; ARGS="--store redis"
	$(BIN)/python -m tests.long.soak $(ARGS)

states: $(VENV)/.dev  ## compare each state store with a model in an hour of random programs; MINUTES=5 ARGS="-k redis"
	DBGRAINS_STATE_MINUTES=$(or $(MINUTES),60) nice $(BIN)/python -m pytest -q -rP --show-capture=stdout --timeout 0 tests/conformance/state/test_random_states.py $(ARGS)

stops: $(VENV)/.dev | $(BIN)/uv  ## count lost saves in 20 stops under load, in Docker and under uv run; ARGS="--hosts uv"
	$(BIN)/python -m tests.long.compose.stops $(ARGS)

twins: $(VENV)/.dev | $(REDIS_62)  ## compare the Lua scripts with their in-memory twin in 20,000 random operations per server
	DBGRAINS_TWIN_OPERATIONS=20000 nice $(BIN)/python -m pytest -q --timeout 3600 tests/conformance/lookups/test_storage_model.py $(ARGS)

workflows: $(VENV)/.dev  ## run 10,000 workflows through kill -9 and a rolling deploy; ARGS="--store postgres" or --idle
	$(BIN)/python -m tests.multiprocess.workflows.campaign $(ARGS)
