# The booking service of examples/booking, for one host, Kubernetes and Amazon ECS:
#
#   docker build -f deploy/Dockerfile -t booking .        in a checkout of dbgrains
#
# For your own service, replace examples/booking and booking:app.

FROM python:3.15-slim-bookworm AS packages
WORKDIR /source
COPY pyproject.toml README.md LICENSE ./
COPY protos ./protos
COPY dbgrains ./dbgrains
# `cli` is for `dbgrains doctor` in the container. pip precompiles all modules, because the file system is read-only.
RUN python -m venv --without-pip /packages \
    && python -m pip --python /packages/bin/python install --no-cache-dir --disable-pip-version-check \
       ".[hiredis,web,kubernetes,prometheus,cli]"

FROM python:3.15-slim-bookworm
COPY --from=packages /packages /packages
COPY examples/booking /service
WORKDIR /service
ENV PATH=/packages/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
# A volume for process locks that is mounted here inherits this owner.
RUN install -d -o 10001 -g 10001 /run/dbgrains
USER 10001:10001
# The exec form makes the server PID 1, so that it receives SIGTERM. Open requests get 10 s to finish.
ENTRYPOINT ["uvicorn", "booking:app", "--host", "0.0.0.0", "--port", "8000", "--timeout-graceful-shutdown", "10"]
