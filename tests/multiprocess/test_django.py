"""The project of docs/guides/django.md, under `manage.py test`, `dbgrains run` and gunicorn."""

import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path

import httpx
import psycopg
import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.waiting import until
from tests.conformance.backends.postgres.pgbouncer import running_pgbouncer
from tests.released.packages import ROOT, environment_of, unpack

TIMEOUT_S = 120

pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)

SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "mysite.urls"
INSTALLED_APPS = []
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = dict(default=dict(ENGINE="django.db.backends.postgresql", NAME="shop", USER="postgres", HOST={host!r}))
"""

URLS = "from django.urls import path\nurlpatterns = []\n"

WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()"

LEAVE_A_RUN = """
import django, dbgrains
assert "dbgrains-0.4.0" in dbgrains.__file__
django.setup()
from django.conf import settings
from shop.cluster import Order, get_cluster
settings.DBGRAINS["client"] = False
with get_cluster() as cluster:
    cluster.grain(Order, "old").bill.start()
"""


class Project:
    def __init__(self, directory, host):
        self.directory, self._host = directory, host
        self._environment = os.environ | {"DJANGO_SETTINGS_MODULE": "mysite.settings"}

    def append(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(text)

    def python(self, *arguments, **variables):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.directory, env=self._environment | variables, capture_output=True, text=True, timeout=TIMEOUT_S,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    @contextmanager
    def running(self, *command, **options):
        command = [sys.executable, "-m", *command]
        with subprocess.Popen(command, cwd=self.directory, env=self._environment, **options) as process:
            try:
                yield
            finally:
                process.terminate()
        assert process.returncode == 0

    def rows(self, sql):
        with psycopg.connect(host=self._host, user="postgres", dbname="shop") as connection:
            return connection.execute(sql).fetchall()


@pytest.fixture
def server():
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server


@pytest.fixture
def project(server, tmp_path):
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute("CREATE DATABASE shop")
        host = connection.info.host
    project = Project(tmp_path / "project", host)
    project.append("mysite/settings.py", SETTINGS.format(host=host))
    project.append("mysite/urls.py", URLS)
    project.append("mysite/wsgi.py", WSGI)
    project.append("shop/__init__.py", "")
    guide = (ROOT / "docs/guides/django.md").read_text(encoding="utf-8")
    for name, text in re.findall(r'^```py title="(.+?)"\n(.*?)^```', guide, re.MULTILINE | re.DOTALL):
        project.append(name, text)
    return project


def test_guides_tests_use_only_test_database(project):
    output = project.python("-m", "django", "test")

    assert re.search(r"Ran [1-9]", output)
    assert project.rows("SELECT relname FROM pg_stat_user_tables") == []


def test_connections_and_context_variables(project):
    shutil.copy(Path(__file__).with_name("django_checks.py"), project.directory)

    assert re.search(r"Ran [1-9]", project.python("-m", "django", "test", "django_checks"))


@pytest.mark.parametrize(
    ("settings", "tests"),
    [
        ("", "Turns Starts InTestTransaction PreparedStatements"),
        ("DATABASES['default']['OPTIONS'] = {'pool': True}", "DjangosPool"),
        ("DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'shop.db'}}", "Sqlite"),
    ],
    ids=["postgresql", "pool", "sqlite"],
)
def test_turns_have_their_own_connections(project, settings, tests):
    if tests == "DjangosPool":
        pytest.importorskip("django", minversion="5.1")
        pytest.importorskip("psycopg_pool")
    shutil.copy(Path(__file__).with_name("django_turn_checks.py"), project.directory)
    project.append("mysite/settings.py", settings)
    labels = [f"django_turn_checks.{name}" for name in tests.split()]

    assert re.search(r"Ran [1-9]", project.python("-m", "django", "test", *labels))


async def test_turns_work_behind_pgbouncer(server, project):
    shutil.copy(Path(__file__).with_name("django_turn_checks.py"), project.directory)

    async with running_pgbouncer(server, 6432):
        assert re.search(r"Ran [1-9]", project.python("-m", "django", "test", "django_turn_checks.PgBouncer"))


@pytest.mark.parametrize(
    ("preamble", "settings", "is_ready"),
    [
        ("", "mysite.settings", True),
        ("import os; os.environ['DJANGO_SETTINGS_MODULE'] = 'mysite.settings'; import shop.models", "", True),
        ("import sys, django; sys.path.append('mysite'); django.setup()", "settings", True),
        ("", "of_another_project", False),
    ],
    ids=["no models", "own variable", "own launcher", "wrong variable"],
)
def test_loading_sets_up_django(project, preamble, settings, is_ready):
    project.append("app.py", f"{preamble}\nimport dbgrains\nshop = dbgrains.SyncCluster('shop')")
    load = "from dbgrains.cli.program import load_cluster; load_cluster('app'); from django.apps import apps"

    output = project.python("-c", f"{load}; print('ready:', apps.ready)", DJANGO_SETTINGS_MODULE=settings)

    assert f"ready: {is_ready}" in output


@pytest.mark.parametrize(("installation", "host"), [("new", "run"), ("0.4.0", "run"), ("0.4.0", "gunicorn")])
async def test_site_bills_orders(project, tmp_path, installation, host):
    if installation != "new":  # the run cannot finish, because its table does not exist yet
        project.python("-c", LEAVE_A_RUN, PYTHONPATH=environment_of(unpack(installation, tmp_path))["PYTHONPATH"])
    project.python("-m", "django", "migrate", "--run-syncdb")
    project.python("-m", "django", "flush", "--no-input")
    if host == "run":
        (project.directory / "gunicorn.conf.py").unlink()
    else:
        project.append("mysite/settings.py", "DBGRAINS['client'] = False")

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        project.running("dbgrains", "run", "shop.cluster:get_cluster") if host == "run" else nullcontext(),
        project.running(
            "gunicorn", "mysite.wsgi", "--workers=2", f"--bind=fd://{listener.fileno()}", pass_fds=[listener.fileno()]
        ),
        httpx.Client(base_url=f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=TIMEOUT_S) as site,
    ):
        if installation != "new":  # resumes without a request
            await until(lambda: project.rows("SELECT 1 FROM shop_invoice"), timeout=TIMEOUT_S)
        await until(lambda: site.post("/orders/17").is_success, timeout=TIMEOUT_S)
        await until(lambda: site.get("/orders/17").json()["billed"], timeout=TIMEOUT_S)

        django_connections = "SELECT 1 FROM pg_stat_activity WHERE state = 'idle' AND query LIKE '%shop_invoice%'"
        await until(lambda: not project.rows(django_connections))
