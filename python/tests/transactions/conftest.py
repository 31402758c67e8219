"""Starts MariaDB and the replicas when a test first needs them. mod.rs starts Redis and PostgreSQL."""

import functools
import getpass
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest
from proxy import Proxy
from replicas.common import THREADS, WAIT, printed
from shop import SCHEMA, Database, Form, Replica, Shop
from support import command, eventually, line, run

HERE = Path(__file__).parent
TABLES = [*SCHEMA, printed("concepts/fencing.md", "ALTER TABLE")]
Deploy = Callable[[str, str], list[Replica]]


@contextmanager
def running(arguments: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(arguments, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="session")
def postgres() -> Iterator[Database]:
    url = os.environ["LEASEHOLD_TEST_POSTGRES"]
    with psycopg.connect(url, autocommit=True, options="-c lock_timeout=60s") as connection:
        for statement in [*TABLES, run(*command(url, "schema")).stdout]:
            connection.execute(statement)
        proxy, parts = Proxy(connection.info.port), urlsplit(url)
        proxied = f"postgresql://{parts.username}@127.0.0.1:{proxy.port}{parts.path}"
        yield Database(connection.execute, proxy, proxied)


@pytest.fixture(scope="session")
def mariadb(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Database]:
    import pymysql

    folder = tmp_path_factory.mktemp("mariadb")
    log = folder / "log"
    # While this socket is bound, the kernel gives its port to nobody who asks for a free one.
    with socket.socket() as reservation, log.open("w") as output:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = reservation.getsockname()[1]
        arguments = [
            str(HERE.parents[2] / "target/test-servers/mariadb/mariadbd"),
            *("--no-defaults", "--skip-grant-tables", f"--user={getpass.getuser()}", f"--datadir={folder}"),
            *("--bind-address=127.0.0.1", f"--port={port}", "--socket=socket", "--skip-name-resolve"),
            *("--innodb-log-file-size=8M", "--innodb-flush-log-at-trx-commit=0"),
        ]
        with running(arguments, stderr=output) as server:
            eventually(lambda: server.poll() is not None or "ready for connections" in log.read_text())
            assert server.poll() is None, log.read_text()
            with pymysql.connect(host="127.0.0.1", port=port, autocommit=True) as connection:

                def execute(statement: str) -> Any:
                    cursor = connection.cursor()
                    cursor.execute(statement)
                    return cursor

                for statement in ["CREATE DATABASE shop", "USE shop", *TABLES]:
                    execute(statement)
                proxy = Proxy(port)
                yield Database(execute, proxy, f"mysql://tester@127.0.0.1:{proxy.port}/shop")


def replica_command(program: str) -> list[str]:
    if program == "sqlx":
        test = "transactions::forms_keep_the_data_right"
        return [os.environ["LEASEHOLD_TEST_PROGRAM"], "--ignored", "--nocapture", "--exact", test]
    name, *arguments = program.split("+")
    return [sys.executable, str(HERE / f"replicas/with_{name}.py"), *arguments]


def listening(process: subprocess.Popen[bytes]) -> Replica:
    while not (found := re.search(r"port (\d+)$", line(process))):
        assert process.poll() is None, "the replica has exited"
    return Replica(process, int(found[1]))


@pytest.fixture(scope="session")
def deploy() -> Iterator[Deploy]:
    @functools.cache
    def deploy(program: str, database_url: str) -> list[Replica]:
        environment = os.environ | {
            "DATABASE_URL": database_url,
            "LEASEHOLD_STORE": os.environ["LEASEHOLD_TEST_REDIS"],
            "LEASEHOLD_TEST_REPLICA": "1",
            "LOCK_WAIT_SECONDS": str(WAIT),
            "REQUEST_THREADS": str(THREADS),
            "PGSSLMODE": "disable",
            "PYTHONPATH": os.pathsep.join(
                [os.environ["PYTHONPATH"], str(HERE.parent), str(HERE.parents[1] / "recipes")]
            ),
        }
        options = {"env": environment, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        processes = [stack.enter_context(running(replica_command(program), **options)) for _ in range(2)]
        return [listening(process) for process in processes]

    with ExitStack() as stack:
        yield deploy


@pytest.fixture
def shop(
    request: pytest.FixtureRequest, form: Form, rows_in: str, deploy: Deploy, redis_url: str
) -> Iterator[Shop]:
    database = request.getfixturevalue(rows_in)
    with closing(Shop(form, database, deploy(form.program, database.url), redis_url)) as shop:
        yield shop
