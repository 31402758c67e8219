"""Servers on free loopback ports."""

import gzip
import json
import os
import re
import secrets
import shutil
import signal
import socket
import sqlite3
import ssl
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import NamedTuple, Self
from urllib.parse import urlsplit

from .install import API_SERVER, TARGET, fetched
from .processes import ENVIRONMENT, TIMEOUT, BenchError, Command, Process, cpu_seconds, output

HOST = "127.0.0.1"
NOBODY = 65534
DELAY_PROXY = TARGET / "release/leasehold-bench-delay"


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


class Contents(NamedTuple):
    """The number of keys, rows or Leases in a store, and the bytes that it takes."""

    entries: float
    size: float


class Server(Process):
    """Is ready when its `with` block begins."""

    url: str

    def probe(self) -> None:
        raise NotImplementedError

    def requests(self) -> float:
        """How many requests it has had from locks."""
        raise NotImplementedError

    def contents(self) -> Contents:
        raise NotImplementedError

    def get(self, path: str) -> bytes:
        with closing(HTTPConnection(HOST, urlsplit(self.url).port, TIMEOUT)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read()

    def metric(self, path: str, pattern: str) -> float:
        """The sum of the Prometheus metrics whose names match."""
        text = self.get(path).decode()
        return sum(map(float, re.findall(rf"^{pattern}\S* (\S+)$", text, re.MULTILINE)))

    def __enter__(self) -> Self:
        deadline = time.monotonic() + TIMEOUT
        try:
            while self.child.poll() is None and time.monotonic() < deadline:
                time.sleep(0.02)
                with suppress(BenchError, OSError):
                    self.probe()
                    return self
            raise self.error("did not start")
        except BaseException:
            self.__exit__()
            raise


class Redis(Server):
    def __init__(self, folder: Path, *settings: str) -> None:
        self.port = str(free_ports(1)[0])
        self.url = f"redis://{HOST}:{self.port}"
        super().__init__([*self.program(folder), *settings])

    def program(self, folder: Path) -> Command:
        return ["redis-server", "--bind", HOST, "--port", self.port, "--save", "", "--dir", folder]

    def call(self, *words: str) -> str:
        return output("redis-cli", "-e", "-h", HOST, "-p", self.port, *words)

    def probe(self) -> None:
        self.call("PING")

    def wait_for(self, text: str, count: int, *question: str) -> None:
        deadline = time.monotonic() + TIMEOUT
        while self.call(*question).count(text) < count:
            if time.monotonic() > deadline:
                raise self.error(f"never had {text}")
            time.sleep(0.05)

    def restart(self) -> None:
        """Kills the server, and starts it without its data."""
        self.__exit__()
        Process.__init__(self, self.command)
        self.__enter__()

    def script_calls(self) -> int:
        return sum(map(int, re.findall(r"cmdstat_eval\w*:calls=(\d+)", self.call("INFO", "commandstats"))))

    def commands(self) -> int:
        """Includes those in scripts."""
        return int(re.findall(r"total_commands_processed:(\d+)", self.call("INFO", "stats"))[0])

    def requests(self) -> float:
        # Redis counts the commands in scripts too. Only a client that reads no TIME sends SET by itself.
        calls = dict(re.findall(r"cmdstat_(\w+):calls=(\d+)", self.call("INFO", "commandstats")))
        return self.script_calls() + (0 if "time" in calls else int(calls.get("set", 0)))

    def bytes_of(self, name: str) -> int:
        """The size of all keys of a lock, including its queue."""
        script = (
            "local sum = 0 for _, key in ipairs(redis.call('KEYS', ARGV[1])) do "
            "sum = sum + redis.call('MEMORY', 'USAGE', key) end return sum"
        )
        return int(self.call("EVAL", script, "0", f"*{name}*"))

    def used_bytes(self) -> int:
        """The memory in use, without the buffers of connections."""
        fields = dict(re.findall(r"(\w+):(\d+)", self.call("INFO", "memory")))
        return int(fields["used_memory"]) - int(fields["mem_clients_normal"])

    def contents(self) -> Contents:
        return Contents(int(self.call("DBSIZE")), self.used_bytes())

    def seconds_left(self) -> float:
        """The mean time to live of a sample of the keys that expire, or 0 without any."""
        sample = (
            "local ttls = {} for i = 1, 500 do "
            "ttls[i] = redis.call('TTL', redis.call('RANDOMKEY') or '') end return ttls"
        )
        ttls = [ttl for ttl in map(int, self.call("EVAL", sample, "0").split()) if ttl >= 0]
        return sum(ttls) / max(1, len(ttls))


class Sentinel(Redis):
    def __init__(self, folder: Path, master: Redis) -> None:
        self.master = master
        super().__init__(folder)

    def program(self, folder: Path) -> Command:
        config = folder / f"sentinel-{self.port}.conf"
        config.write_text(
            f"sentinel monitor main {HOST} {self.master.port} 2\nsentinel down-after-milliseconds main 5000\n"
        )
        return ["redis-server", config, "--sentinel", "--bind", HOST, "--port", self.port, "--dir", folder]


def with_own_folder(folder: Path, stack: ExitStack, *settings: str) -> Redis:
    """For a server that writes files, as it does to synchronise a replica."""
    own = Path(tempfile.mkdtemp(dir=folder))
    return stack.enter_context(Redis(own, "--repl-diskless-sync-delay", "0", *settings))


def with_replicas(folder: Path, stack: ExitStack, count: int) -> Redis:
    """Starts a master and its replicas. Returns the master."""
    master = with_own_folder(folder, stack)
    for _ in range(count):
        with_own_folder(folder, stack, "--replicaof", HOST, master.port)
    master.wait_for("state=online", count, "INFO")
    return master


def sentinels(folder: Path, stack: ExitStack) -> tuple[list[Redis], str]:
    """Starts a master with two replicas and three sentinels. Returns the master and the URL."""
    master = with_replicas(folder, stack, 2)
    three = [stack.enter_context(Sentinel(folder, master)) for _ in range(3)]
    for sentinel in three:
        sentinel.wait_for("slaves=2,sentinels=3", 1, "INFO")
    return [master], f"redis+sentinel://{','.join(f'{HOST}:{it.port}' for it in three)}/main"


def cluster(folder: Path, stack: ExitStack) -> tuple[list[Redis], str]:
    """Starts three masters with a replica each. Returns the masters and the URL."""
    settings = ["--cluster-enabled", "yes", "--cluster-port"]
    nodes = [with_own_folder(folder, stack, *settings, str(free_ports(1)[0])) for _ in range(6)]
    hosts = [f"{HOST}:{node.port}" for node in nodes]
    output("redis-cli", "--cluster", "create", *hosts, "--cluster-replicas", "1", "--cluster-yes")
    for node in nodes:
        node.wait_for("cluster_state:ok", 1, "CLUSTER", "INFO")
    masters = [node for node in nodes if node.call("ROLE").startswith("master")]
    for master in masters:
        master.wait_for("state=online", 1, "INFO")
    return masters, f"redis+cluster://{','.join(hosts[:3])}"


class DelayedRedis(Redis):
    """A proxy that adds this many seconds to each round trip to a server."""

    def __init__(self, folder: Path, server: Redis, seconds: float) -> None:
        self.arguments = [server.port, str(seconds)]
        super().__init__(folder)

    def program(self, folder: Path) -> Command:
        return [DELAY_PROXY, self.port, *self.arguments]


class Delay(Server):
    """The same proxy for another kind of server."""

    def __init__(self, server: Server, seconds: float) -> None:
        [self.port], target = free_ports(1), urlsplit(server.url).port
        self.url = server.url.replace(f":{target}", f":{self.port}")
        super().__init__([DELAY_PROXY, str(self.port), str(target), str(seconds)])

    def probe(self) -> None:
        with socket.socket() as client:
            if client.connect_ex((HOST, self.port)):
                raise BenchError("the proxy is not listening")


class Postgres(Server):
    """Has its data in `TMPDIR`, where an ordinary user can reach it."""

    COUNT_REQUESTS = "--shared-preload-libraries=pg_stat_statements"

    def __init__(self, *settings: str, slow_sync: bool = False) -> None:
        port = str(free_ports(1)[0])
        self.url = f"postgres://bench@{HOST}:{port}/postgres"
        self.programs = Path(output("pg_config", "--bindir"))
        self.data = tempfile.TemporaryDirectory()
        self.backends: dict[int, float] = {}
        user = []
        if os.geteuid() == 0:
            os.chown(self.data.name, NOBODY, NOBODY)
            user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        self.user = user
        output(*user, self.programs / "initdb", "-U", "bench", "-A", "trust", "-E", "UTF8", self.data.name)
        options = ["-D", self.data.name, "-h", HOST, "-p", port, "-k", ""]
        env = dict(ENVIRONMENT)
        if slow_sync:
            env["LD_PRELOAD"] = f"{self.data.name}/slow_sync.so"
            output("cc", "-shared", "-fPIC", "-o", env["LD_PRELOAD"], Path(__file__).with_name("slow_sync.c"))
            os.chmod(env["LD_PRELOAD"], 0o755)
        super().__init__([*user, self.programs / "postgres", *options, *settings], env=env)

    def back_up(self) -> None:
        backup: Command = [self.programs / "pg_basebackup", "-d", self.url, "--checkpoint=fast", "--no-sync"]
        output(*self.user, *backup, "-D", f"{self.data.name}.backup")

    def promote_backup(self) -> None:
        """Stops the server, and puts its backup in its place as a standby that has just been promoted."""
        self.stop()
        shutil.rmtree(self.data.name)
        Path(f"{self.data.name}.backup").rename(self.data.name)
        Path(self.data.name, "standby.signal").touch()
        Process.__init__(self, self.command)
        self.__enter__()
        self.sql("SELECT pg_promote()")

    def psql(self, statement: str) -> Command:
        return [self.programs / "psql", "-XAtq", "-d", self.url, "-c", statement]

    def sql(self, statement: str) -> str:
        return output(*self.psql(statement))

    def wait_for(self, condition: str) -> None:
        deadline = time.monotonic() + TIMEOUT
        while self.sql(f"SELECT {condition}") != "t":
            if time.monotonic() > deadline:
                raise self.error(f"never had {condition}")
            time.sleep(0.05)

    def probe(self) -> None:
        output(self.programs / "pg_isready", "-d", self.url)

    def requests(self) -> float:
        return self.total("calls")

    def contents(self) -> Contents:
        tables = self.sql("SELECT relid::regclass FROM pg_stat_user_tables").split()
        rows = sum(int(self.sql(f"SELECT count(*) FROM {table}")) for table in tables)
        size = self.sql("SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables")
        return Contents(rows, int(size))

    def buffers(self) -> float:
        return self.total("shared_blks_hit + shared_blks_read")

    def total(self, counter: str) -> float:
        query = (
            "CREATE EXTENSION IF NOT EXISTS pg_stat_statements; "
            f"SELECT coalesce(sum({counter}), 0) FROM pg_stat_statements WHERE query !~ 'pg_stat_statements'"
        )
        return int(self.sql(query))

    def cpu_seconds(self) -> float:
        """Includes the processes of all connections, as last seen."""
        for pid in map(int, output("pgrep", "-P", str(self.child.pid)).split()):
            with suppress(OSError):
                self.backends[pid] = cpu_seconds(pid)
        return super().cpu_seconds() + sum(self.backends.values())

    def stop(self) -> None:
        # A killed server would leak its shared memory.
        self.child.send_signal(signal.SIGQUIT)
        self.child.wait(TIMEOUT)
        super().__exit__()

    def __exit__(self, *_: object) -> None:
        self.stop()
        self.data.cleanup()


class Consul(Server):
    def __init__(self, folder: Path) -> None:
        http, serf, server = free_ports(3)
        ports = {"http": http, "serf_lan": serf, "server": server, "dns": -1, "grpc": -1, "serf_wan": -1}
        settings = {"bind_addr": HOST, "client_addr": HOST, "ports": ports, "disable_update_check": True}
        # Each waiter of Consul's own client has a connection.
        settings["limits"] = {"http_max_conns_per_client": 5000}
        settings["telemetry"] = {"prometheus_retention_time": "1h", "disable_hostname": True}
        config = folder / "consul.json"
        config.write_text(json.dumps(settings))
        self.url = f"consul://{HOST}:{http}"
        self.lock_command = [*fetched("consul"), "lock", f"-http-addr={HOST}:{http}", "-shell=false"]
        super().__init__([*fetched("consul"), "agent", "-dev", "-log-level=warn", "-config-file", config])

    def probe(self) -> None:
        output(*self.lock_command, "probe", "true")

    def requests(self) -> float:
        return self.metric("/v1/agent/metrics?format=prometheus", r"consul_http_\w+_v1_(?!agent)\w+_count")

    def contents(self) -> Contents:
        """The size is that of a snapshot, which includes the tombstones of deleted keys."""
        keys = json.loads(self.get("/v1/kv/?keys") or "[]")
        return Contents(len(keys), len(gzip.decompress(self.get("/v1/snapshot"))))


class Etcd(Server):
    def __init__(self, folder: Path, *settings: str) -> None:
        client, peer = (f"http://{HOST}:{port}" for port in free_ports(2))
        self.url = client.replace("http", "etcd")
        self.lock_command = [*fetched("etcdctl"), f"--endpoints={client}", "lock"]
        options = [
            f"--data-dir={folder / 'etcd'}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        ]
        super().__init__([*fetched("etcd-3.5"), *options, *settings])

    def probe(self) -> None:
        output(*self.lock_command, "probe", "true")

    def requests(self) -> float:
        return self.metric("/metrics", "grpc_server_msg_received_total")

    def contents(self) -> Contents:
        return Contents(
            self.metric("/metrics", "etcd_debugging_mvcc_keys_total"),
            self.metric("/metrics", "etcd_mvcc_db_total_size_in_use_in_bytes"),
        )


class Kubernetes(Server):
    """An API server. Its CPU time and its contents include those of its etcd."""

    def __init__(self, folder: Path, etcd: Etcd) -> None:
        [self.port] = free_ports(1)
        self.etcd = etcd
        self.token = secrets.token_hex()
        # The server writes this certificate when it starts.
        self.ca = folder / "apiserver.crt"
        key, token, users = folder / "accounts.key", folder / "token", folder / "users.csv"
        output("openssl", "genrsa", "-out", key)
        token.write_text(self.token)
        users.write_text(f"{self.token},bench,bench,system:masters\n")
        self.url = f"kubernetes://{HOST}:{self.port}/default?ca={self.ca}&token_file={token}"
        options = [
            f"--etcd-servers=http://{urlsplit(etcd.url).netloc}",
            f"--bind-address={HOST}",
            f"--advertise-address={HOST}",
            f"--secure-port={self.port}",
            f"--cert-dir={folder}",
            f"--token-auth-file={users}",
            "--authorization-mode=RBAC",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--service-account-issuer=https://{HOST}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        ]
        super().__init__([API_SERVER, *options])

    def get(self, path: str) -> bytes:
        context = ssl.create_default_context(cafile=self.ca)
        with closing(HTTPSConnection(HOST, self.port, timeout=TIMEOUT, context=context)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            if response.status != 200:
                raise BenchError(f"{path} has the status {response.status}")
            return response.read()

    def probe(self) -> None:
        self.get("/readyz")
        self.get("/api/v1/namespaces/default")

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + self.etcd.cpu_seconds()

    def contents(self) -> Contents:
        leases = json.loads(self.get("/apis/coordination.k8s.io/v1/namespaces/default/leases"))
        return Contents(len(leases["items"]), self.etcd.contents().size)


class SqliteFile:
    """Stands in for the server of the embedded store."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "locks.db"
        self.url = f"sqlite:{self.path}"

    def contents(self) -> Contents:
        with closing(sqlite3.connect(self.path)) as database:
            tables = database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
            rows = sum(database.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for [table] in tables)
            return Contents(rows, len(database.serialize()))
