"""A process that stops gracefully leaves no holder and no waiter."""

import os
import socket
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

import pyleasehold
import pytest
from support import TIMEOUT, eventually, line, program, waiters

Process = subprocess.Popen[bytes]
Start = Callable[..., Process]
STORES = ["REDIS", "POSTGRES", "ETCD"]
on_every_store = pytest.mark.parametrize("url", STORES, indirect=True)
on_every_start_method = pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])


@pytest.fixture
def url(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> str:
    """By default etcd, which cannot tell that a waiter has died."""
    url = os.environ[f"LEASEHOLD_TEST_{getattr(request, 'param', 'ETCD')}"]
    monkeypatch.setenv("PYTHONPATH", f"{Path(__file__).parents[1] / 'recipes'}:{tmp_path}", prepend=":")
    monkeypatch.setenv("LEASEHOLD_STORE", url)
    monkeypatch.setenv("LOCK_WAIT_SECONDS", str(TIMEOUT))
    monkeypatch.setenv("HOME", str(tmp_path))
    return url


def assert_unused(url: str, name: str) -> None:
    assert (pyleasehold.connect(url).mutex(name).holders(), waiters(url, name)) == ([], 0)


@pytest.mark.parametrize(
    ("url", "wait", "call"),
    [
        *((store, "locks.mutex(name).acquire()", "main()") for store in STORES),
        (
            "ETCD",
            "locks.mutex(name).acquire()",
            "held = locks.mutex(name + '2').acquire(); main(); locks.close()",
        ),
        ("ETCD", "asyncio.run(locks.election(name).run_async(print))", "main()"),
        ("ETCD", "locks.once(name, per=60, wait=600)(lambda: None)()", "main()"),
        (
            "ETCD",
            "locks.mutex(name).acquire()",
            "multiprocessing.get_context('fork').Process(target=main).start()",
        ),
    ],
    indirect=["url"],
)
def test_exit_withdraws_the_wait_of_a_daemon_thread(
    url: str, name: str, start: Start, wait: str, call: str
) -> None:
    code = f"""
        import asyncio, concurrent.futures, multiprocessing, threading
        stdin, pool = os.dup(0), concurrent.futures.ThreadPoolExecutor()
        def main():
            pool.submit(int)  # leaves an idle thread
            threading.Thread(target=lambda: {wait}, daemon=True).start()
            os.read(stdin, 1)
        {call}
    """
    with pyleasehold.connect(url).mutex(name):
        waiter = start(*program(url, name, code), stderr=subprocess.PIPE)
        eventually(lambda: waiters(url, name))
        assert (waiter.communicate(timeout=TIMEOUT), waiter.returncode) == ((b"", b""), 0)
        assert waiters(url, name) == 0
    assert_unused(url, name)


@pytest.mark.parametrize("imports", ["atexit", "atexit, pyleasehold"])
def test_exit_handler_can_join_a_waiting_thread(url: str, name: str, start: Start, imports: str) -> None:
    code = """
        import threading
        thread = threading.Thread(target=locks.mutex(name)(lambda: print("worked")), daemon=True)
        thread.start()
        input()
    """
    before = f"import {imports}; atexit.register(lambda: (print('joining'), thread.join()))"
    with pyleasehold.connect(url).mutex(name):
        waiter = start(*program(url, name, code, before))
        eventually(lambda: waiters(url, name))
        waiter.stdin.write(b"\n")
        assert line(waiter) == "joining"
    assert (line(waiter), waiter.wait(TIMEOUT)) == ("worked", 0)
    assert_unused(url, name)


def start_child(start: Start, url: str, name: str, folder: Path, method: str, code: str) -> Process:
    """Runs the `main` of `code` in a child of `multiprocessing`. The parent exits with the child's status."""
    before = "import atexit, concurrent.futures.thread, multiprocessing, threading"
    (folder / "child.py").write_text(program(url, name, code, before)[-1])
    parent = f"""
        import child, multiprocessing
        {"import joblib" if method == "loky" else ""}
        process = multiprocessing.get_context({method!r}).Process(target=child.main)
        process.start()
        process.join()
        sys.exit(process.exitcode)
    """
    return start("env", "PYTHONUNBUFFERED=1", *program(url, name, parent), stderr=subprocess.PIPE)


def assert_exits(process: Process, output: bytes) -> None:
    assert (process.communicate(timeout=TIMEOUT), process.returncode) == ((output, b""), 0)


@on_every_start_method
def test_child_finishes_the_jobs_of_a_pool_that_a_daemon_thread_feeds(
    url: str, name: str, start: Start, tmp_path: Path, method: str
) -> None:
    code = """
        def main():
            pool, began, exiting = concurrent.futures.ThreadPoolExecutor(), threading.Event(), threading.Event()
            @locks.mutex(name)
            def job():
                began.set()
                exiting.wait()
                with locks.mutex(name + "2"): print("worked")
            threading._register_atexit(exiting.set)  # runs just before the pool is joined
            feeder = threading.Thread(target=pool.submit, args=[job], daemon=True)
            feeder.start()
            feeder.join()
            began.wait()
    """
    assert_exits(start_child(start, url, name, tmp_path, method, code), b"worked\n")
    assert_unused(url, name)


@on_every_start_method
def test_thread_of_a_child_can_join_all_others(
    url: str, name: str, start: Start, tmp_path: Path, method: str
) -> None:
    code = """
        def join_all():
            threading.main_thread().join()
            for thread in threading.enumerate():
                if thread is not threading.current_thread() and not thread.daemon: thread.join()
            print("joined")
        def main():
            with locks.mutex(name): threading.Thread(target=join_all).start()
    """
    assert_exits(start_child(start, url, name, tmp_path, method, code), b"joined\n")


@on_every_start_method
def test_child_withdraws_a_wait_that_began_after_its_target_returned(
    url: str, name: str, start: Start, tmp_path: Path, method: str
) -> None:
    os.mkfifo(gate := tmp_path / "gate")
    code = f"""
        def linger():
            threading.main_thread().join()
            threading.Thread(target=locks.mutex(name).acquire, daemon=True).start()
            with open({str(gate)!r}) as gate: gate.read(1)
        def main():
            with locks.mutex(name + "2"): threading.Thread(target=linger).start()
    """
    with pyleasehold.connect(url).mutex(name), gate.open("r+b", buffering=0) as opener:
        parent = start_child(start, url, name, tmp_path, method, code)
        eventually(lambda: waiters(url, name))
        opener.write(b".")
        assert_exits(parent, b"")
        assert waiters(url, name) == 0


@pytest.mark.parametrize("method", ["spawn", "loky", "fork", "forkserver"])
def test_exit_handler_of_a_child_can_join_a_thread_that_locks(
    url: str, name: str, start: Start, tmp_path: Path, method: str
) -> None:
    code = """
        def main():
            exiting = threading.Event()
            def work():
                exiting.wait()
                with locks.mutex(name): print("worked")
            thread = threading.Thread(target=work, daemon=True)
            with locks.mutex(name): thread.start()
            atexit.register(lambda: (exiting.set(), thread.join()))
            multiprocessing.get_logger()  # moves the finalizers ahead of that handler
    """
    assert_exits(start_child(start, url, name, tmp_path, method, code), b"worked\n")


def serve(start: Start, code: str) -> tuple[Process, tuple[str, int]]:
    """Runs the `app` of `code` under uvicorn."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        code = (
            textwrap.dedent(code)
            + f"\nimport uvicorn; uvicorn.run(app, fd={listener.fileno()}, log_level='error')"
        )
        return start(sys.executable, "-u", "-c", code, pass_fds=[listener.fileno()]), listener.getsockname()


@pytest.mark.parametrize(
    "url", ["REDIS", "POSTGRES", pytest.param("ETCD", marks=pytest.mark.long)], indirect=True
)
def test_fastapi_standby_and_leader(url: str, start: Start) -> None:
    leader, _ = serve(start, "from leader import app")
    assert "cleans" in line(leader)
    # On one processor and without preemption, nothing happens in the background unless the shutdown waits for it.
    code = """
        import os
        os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        from leader import app
    """
    standby, _ = serve(start, code)
    eventually(lambda: waiters(url, "cleaner"))
    for replica in (standby, leader):
        replica.terminate()
        replica.wait(TIMEOUT)
        assert waiters(url, "cleaner") == 0
    assert_unused(url, "cleaner")


DJANGO = """
import django.conf, django.core.asgi, django.http, django.urls
database = dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:")
django.conf.settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES=dict(default=database))
app = django.core.asgi.get_asgi_application()
urlpatterns = [django.urls.path("accounts/<int:account_id>/charge", charge)]
"""
UNTIL_COMMIT = """
from until_commit import atomic, lock_until_commit
@atomic()
def charge(request, account_id):
    lock_until_commit(f"lock:account:{account_id}")
    return django.http.HttpResponse()
"""
APPS = {
    "dependency": "from dependency import app",
    "async_view": "from async_view import charge" + DJANGO,
    "until_commit": UNTIL_COMMIT + DJANGO,
}


@pytest.mark.long
@on_every_store
@pytest.mark.parametrize("recipe", APPS)
def test_web_service_with_a_waiting_request_whose_client_has_left(
    url: str, start: Start, recipe: str
) -> None:
    web, address = serve(start, APPS[recipe])
    with pyleasehold.connect(url).mutex("lock:account:7"):
        with socket.create_connection(address) as client:
            client.sendall(b"POST /accounts/7/charge HTTP/1.1\r\nhost: shop\r\n\r\n")
            eventually(lambda: waiters(url, "lock:account:7"))
        web.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            web.wait(1)
    web.wait(TIMEOUT)
    assert_unused(url, "lock:account:7")


def stop_at_work(service: Process, url: str, name: str, folder: Path) -> None:
    """Stops a service whose work takes until the file `end` exists."""
    eventually((folder / "began").exists)
    assert pyleasehold.connect(url).mutex(name).holders()
    service.terminate()
    with pytest.raises(subprocess.TimeoutExpired):
        service.wait(1)
    (folder / "end").touch()
    service.wait(TIMEOUT)
    assert_unused(url, name)


WORK = """
import os, time
def work(*_, **__):
    open("began", "w").close()
    while not os.path.exists("end"): time.sleep(0.05)
"""


@pytest.mark.long
@on_every_store
def test_gunicorn_with_a_running_job(url: str, start: Start, tmp_path: Path) -> None:
    hooks = """
        import datetime, scheduler as recipe
        from scheduler import *
        recipe.print = work
        scheduler.modify_job("report", next_run_time=datetime.datetime.now(datetime.UTC), misfire_grace_time=None)
    """
    (tmp_path / "hooks.py").write_text(WORK + textwrap.dedent(hooks))
    gunicorn = ["-m", "gunicorn", "--workers=2", "--config=python:hooks", "--bind=unix:s", "scheduler:app"]
    stop_at_work(start(sys.executable, *gunicorn, cwd=tmp_path), url, "report", tmp_path)


@pytest.mark.long
@on_every_store
@pytest.mark.parametrize(
    ("call", "lock"), [("sync_account.delay", "lock:sync:8"), ("queue_once", "lock:account:8")]
)
def test_celery_with_a_running_task(
    url: str, redis_url: str, name: str, start: Start, tmp_path: Path, call: str, lock: str
) -> None:
    code = f"""
        import tasks as recipe
        recipe.synchronize = recipe.settle = work
        recipe.app.conf.update(broker_url={redis_url!r}, task_default_queue={name!r})
        recipe.{call}(8)
        recipe.app.worker_main("worker --concurrency=1 --without-mingle --without-gossip --without-heartbeat".split())
    """
    stop_at_work(start(sys.executable, "-c", WORK + textwrap.dedent(code), cwd=tmp_path), url, lock, tmp_path)
