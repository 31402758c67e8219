"""Deploys replicas with the manual's own code. The locks are in the application's database."""

import os
import re
import shlex
import sys
import textwrap
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest
from support import TIMEOUT, command, eventually, program, run, waiters

DOCS = Path(__file__).parents[3] / "docs"
ALEMBIC = (sys.executable, "-m", "alembic")
HEAD = ["id", "total"]

ENV = """
import os, sqlalchemy as sa
from alembic import context
target_metadata = sa.MetaData()
sa.Table("orders", target_metadata, sa.Column("id", sa.Integer), sa.Column("total", sa.Integer))
url = sa.make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")
with sa.create_engine(url).connect() as connection:
{configure}
    with context.begin_transaction():
        context.run_migrations()
"""
REVISION = """
from alembic import op
revision, down_revision = {!r}, {!r}
def upgrade(): op.execute({!r})
def downgrade(): op.execute({!r})
"""
REVISIONS = [
    ("v7", None, "CREATE TABLE orders (id integer)", "DROP TABLE orders"),
    ("v8", "v7", "ALTER TABLE orders ADD total integer", "ALTER TABLE orders DROP total"),
]
# A replica that has started prints the columns that it finds.
SERVE = """
import os, psycopg
query = "SELECT attname FROM pg_attribute WHERE attrelid = 'orders'::regclass AND attnum > 0 AND NOT attisdropped"
with psycopg.connect(os.environ["DATABASE_URL"]) as database:
    print(*sorted(name for (name,) in database.execute(query)))
"""


def python_block(page, part):
    blocks = re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    [block] = [block for block in blocks if part in block]
    return block


def write_env(configure):
    Path("migrations/env.py").write_text(ENV.format(configure=textwrap.indent(configure, "    ")))


def alembic(*arguments):
    done = run(*ALEMBIC, *arguments)
    assert done.returncode == 0, done


@pytest.fixture
def url(tmp_path, monkeypatch):
    """A new database at revision v7. The working directory is a project whose head is v8."""
    server, name = os.environ["LEASEHOLD_TEST_POSTGRES"], f"app_{uuid.uuid4().hex}"
    with psycopg.connect(server, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
    url = urlsplit(server)._replace(path=f"/{name}").geturl()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setenv("LEASEHOLD_STORE", url)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    Path("leasehold").symlink_to(os.environ["LEASEHOLD_TEST_COMMAND"])
    Path("migrate").write_text(f"#!/bin/sh\nexec {shlex.join(ALEMBIC)} upgrade head\n")
    Path("migrate").chmod(0o755)
    alembic("init", "migrations")
    write_env("context.configure(connection=connection)")
    for revision in REVISIONS:
        Path(f"migrations/versions/{revision[0]}.py").write_text(REVISION.format(*revision))
    alembic("upgrade", "v7")
    return url


def shell_replica(_url):
    [function] = re.findall(r"replica\(\) \{.*\}", (DOCS / "guides/scripts.md").read_text())
    return "sh", "-c", f'{function}; replica >&2 && "$0" -c "$1"', sys.executable, SERVE


def python_replica(url):
    recipe = python_block("reference/python.md", "def upgrade_schema")
    return program(url, "migrate", f"{recipe}\nupgrade_schema()\n{SERVE}")


@pytest.fixture(params=[shell_replica, python_replica])
def replica(request, url):
    """The command that migrates, and then serves."""
    return request.param(url)


def columns_seen(process):
    output, _ = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 0
    return output.decode().split()


def deploy(url, replica, start):
    """Starts three replicas, and returns the columns that each one has seen."""
    with psycopg.connect(url) as gate:
        # Hold the migration up until the other two replicas wait for it, or one has started without waiting.
        gate.execute("LOCK TABLE orders")
        replicas = [start(*replica) for _ in range(3)]

        def all_wait():
            blocked = gate.execute(
                "SELECT 1 FROM pg_locks WHERE relation = 'orders'::regclass AND NOT granted"
            )
            return blocked.rowcount == 1 and waiters(url, "migrate") == 2

        eventually(lambda: any(process.poll() is not None for process in replicas) or all_wait())
    return [columns_seen(process) for process in replicas]


def test_no_replica_starts_on_the_old_schema_even_after_a_rollback(url, replica, start):
    assert deploy(url, replica, start) == [HEAD] * 3
    alembic("downgrade", "v7")
    assert run(sys.executable, "-c", SERVE).stdout.split() == ["id"]
    assert deploy(url, replica, start) == [HEAD] * 3, "after the rollback"


def test_failed_migration_starts_no_replica_and_is_tried_again(url, replica, start):
    with psycopg.connect(url, autocommit=True) as database:
        database.execute("ALTER TABLE orders ADD total text")
        for _ in range(2):
            done = run(*replica)
            assert (done.returncode, done.stdout) == (1, "") and "DuplicateColumn" in done.stderr, done
        database.execute("ALTER TABLE orders DROP total")
    assert columns_seen(start(*replica)) == HEAD


def test_pause_lets_no_replica_start_on_the_old_schema(url, start):
    assert columns_seen(start(*python_replica(url))) == HEAD
    alembic("downgrade", "v7")
    assert run(*command(url, "jobs", "pause", "migrate", "--for", "1h")).returncode == 0
    done = run(*python_replica(url))
    assert (done.returncode, done.stdout) == (1, "") and "Paused" in done.stderr, done
    assert columns_seen(start(*shell_replica(url))) == HEAD


def test_filter_keeps_autogenerate_away_from_our_schema(url, start):
    assert columns_seen(start(*shell_replica(url))) == HEAD
    with psycopg.connect(url) as database:
        database.execute("CREATE SCHEMA billing; CREATE TABLE billing.obsolete (id integer)")

    def dropped_schemas():
        alembic("revision", "--autogenerate", "--rev-id", "draft", "-m", "draft")
        [draft] = Path("migrations/versions").glob("draft*.py")
        upgrade = draft.read_text().partition("def downgrade")[0]
        draft.unlink()
        return set(re.findall(r"op\.drop_\w+\(.*schema='(\w+)'", upgrade))

    write_env(
        "context.configure(connection=connection, target_metadata=target_metadata, include_schemas=True)"
    )
    assert dropped_schemas() == {"billing", "leasehold"}
    write_env(python_block("reference/stores/postgres.md", "include_name"))
    assert dropped_schemas() == {"billing"}
