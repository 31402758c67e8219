"""The recipes, each under its real framework."""

import asyncio
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
import types
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pyleasehold
import pytest
from pyleasehold.testing import World
from support import TIMEOUT, eventually, line, printed, program, waiters

RECIPES = Path(__file__).parents[1] / "recipes"


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path, redis_url, name):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([os.environ["PYTHONPATH"], str(RECIPES), str(tmp_path)]))
    monkeypatch.syspath_prepend(RECIPES)
    monkeypatch.setenv("LOCK_WAIT_SECONDS", "30")
    options = os.environ.get("LEASEHOLD_TEST_OPTIONS", "")
    monkeypatch.setenv("LEASEHOLD_STORE", f"{redis_url}?prefix={name}:{options}")


def listening():
    return socket.create_server(("127.0.0.1", 0))


@pytest.mark.parametrize("flags", [["--preload"], pytest.param([], marks=pytest.mark.long)])
def test_apscheduler_under_gunicorn_runs_the_job_in_one_of_four_workers(start, tmp_path, flags):
    # The recipe, with a master that is connected when it forks, and a job that is due at once.
    hooks = """
        import datetime, os
        from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED
        import scheduler as recipe
        recipe.locks.mutex("master").acquire().release()
        def report(event):
            os.write(1, f"{os.getpid()} {event.exception}\\n".encode())
        def post_worker_init(worker):
            recipe.scheduler.add_listener(report, EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
            recipe.post_worker_init(worker)
            now = datetime.datetime.now(datetime.UTC)
            recipe.scheduler.modify_job("report", next_run_time=now, misfire_grace_time=None)
    """
    (tmp_path / "hooks.py").write_text(textwrap.dedent(hooks))
    gunicorn = [sys.executable, "-m", "gunicorn", "--workers=4", "--config=python:hooks", *flags]
    master = start(
        *gunicorn, f"--bind=unix:{tmp_path}/s", "scheduler:app", env=os.environ | {"HOME": str(tmp_path)}
    )
    lines = [line(master) for _ in range(5)]
    assert sum("sends the report" in it for it in lines) == 1, lines
    assert len({it for it in lines if it.endswith(" None")}) == 4, lines
    master.terminate()
    assert master.communicate(timeout=TIMEOUT)[0] == b""


@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=pytest.mark.long)])
def test_celery_task_skips_itself_in_prefork_workers(start, server, redis_url, name, tmp_path, is_killed):
    # The recipe, with work that reports its start and waits to be finished.
    worker = f"""
        import os, redis, tasks
        from celery.signals import task_success
        server = redis.Redis.from_url({redis_url!r}, socket_timeout=None)
        def synchronize(account_id, fencing_token):
            server.rpush("{name}-began", os.getpid())
            server.blpop("{name}-finish")
        @task_success.connect
        def report(result, **_):
            server.rpush("{name}-results", str(result))
        tasks.synchronize = synchronize
        tasks.app.conf.update(broker_url={redis_url!r}, task_default_queue={name!r}, worker_prefetch_multiplier=1)
        tasks.locks.mutex("master").acquire().release()
        tasks.sync_account.delay(7)
        tasks.sync_account.delay(7)
        tasks.app.worker_main("worker --concurrency=2 --without-mingle --without-gossip --without-heartbeat".split())
    """
    start(sys.executable, "-c", textwrap.dedent(worker), stdout=subprocess.DEVNULL)

    def pop(what):
        return eventually(lambda: server.lpop(f"{name}-{what}")).decode()

    running = int(pop("began"))
    assert pop("results") == "None"
    if is_killed:
        os.kill(running, signal.SIGKILL)
    else:
        server.rpush(f"{name}-finish", "")
        assert pop("results") == "done"
    eventually(lambda: not server.exists(f"{name}:lock:sync:7"))
    assert not server.exists(f"{name}-began")


def test_fastapi_replicas_have_one_leader_which_hands_over_at_shutdown(start):
    def replica():
        with listening() as listener:
            uvicorn = [
                sys.executable,
                "-m",
                "uvicorn",
                "--no-access-log",
                f"--fd={listener.fileno()}",
                "leader:app",
            ]
            return start(*uvicorn, pass_fds=[listener.fileno()]), listener.getsockname()[1]

    def status(port):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{port}/leader", timeout=TIMEOUT) as reply:
            return json.load(reply)

    replicas = [replica(), replica()]
    eventually(lambda: all(status(port)["leader"] for _, port in replicas))
    leader = status(replicas[0][1])["leader"]
    (first, _), (second, port) = sorted(replicas, key=lambda it: it[0].pid != leader)
    term = int(line(first).split()[-1])
    assert status(port) == {"is_leader": False, "leader": first.pid}
    eventually(lambda: waiters(os.environ["LEASEHOLD_STORE"], "cleaner"))
    first.terminate()
    first.wait(TIMEOUT)
    assert status(port)["leader"] == second.pid, "without waiting for the TTL"
    assert int(line(second).split()[-1]) > term


def test_django_transaction_of_a_late_holder_is_rejected(name):
    url = os.environ["LEASEHOLD_TEST_POSTGRES"]
    code = f"""
        import contextlib, urllib.parse, django
        from django.conf import settings
        url = urllib.parse.urlsplit({url!r})
        database = dict(NAME=url.path[1:], USER=url.username, HOST=url.hostname, PORT=url.port)
        settings.configure(DATABASES={{"default": dict(ENGINE="django.db.backends.postgresql", **database)}})
        django.setup()
        from django.db import connection, models
        from fenced import fenced
        class Account(models.Model):
            due = models.IntegerField()
            class Meta: app_label = "billing"
        with connection.schema_editor() as editor:
            editor.create_model(Account)
        Account.objects.create(due=0)
        def bill(lock):
            with fenced(lock) as held:
                Account.objects.update(due=models.F("due") + 10)
            return held
        late = bill(locks.mutex(name))
        bill(locks.mutex(name))
        try:
            bill(contextlib.nullcontext(late))  # as if it had been paused
        except pyleasehold.LockLost:
            print("rejected")
        print(Account.objects.get().due)
    """
    assert printed(*program(url, name, code)) == ["rejected", "20"]


def test_celery_task_is_retried_and_another_is_handed_its_lock(start, server, redis_url, name):
    # The recipe, with work that loses its lock the first time.
    worker = f"""
        import redis, tasks
        from celery.signals import task_retry, task_success
        server = redis.Redis.from_url({redis_url!r})
        def settle(account_id, held):
            assert server.exists("{name}:" + held.name)
            if account_id == 7 and server.incr("{name}-attempts") == 1:
                server.delete("{name}:" + held.name)
        @task_retry.connect
        def retried(reason, **_):
            server.sadd("{name}-events", type(reason.exc).__name__)
            server.delete("{name}:lock:account:7")
        @task_success.connect
        def succeeded(sender, **_):
            server.sadd("{name}-events", sender.name)
        tasks.settle = settle
        tasks.app.conf.update(broker_url={redis_url!r}, task_default_queue={name!r})
        server.set("{name}:lock:account:7", "a rival")
        tasks.settle_account.delay(7)
        tasks.queue_once(8)
        try: tasks.queue_once(8)
        except TimeoutError: server.sadd("{name}-events", "refused")
        tasks.app.worker_main("worker --concurrency=1 --without-mingle --without-gossip --without-heartbeat".split())
    """
    start(sys.executable, "-c", textwrap.dedent(worker), stdout=subprocess.DEVNULL)
    expected = {b"Busy", b"LockLost", b"refused", b"tasks.settle_account", b"tasks.settle_handed_over"}
    eventually(lambda: server.smembers(f"{name}-events") == expected)
    assert not server.exists(f"{name}:lock:account:7", f"{name}:lock:account:8")


def test_fastapi_leader_campaigns_again_after_an_exception(monkeypatch, lock_world, caplog):
    import leader

    terms, recovered = [], asyncio.Event()

    async def clean(term):
        terms.append(term)
        if len(terms) == 1:
            raise ConnectionError("a passing fault")
        recovered.set()
        await asyncio.Event().wait()

    async def main():
        async with leader.lifespan(leader.app):
            await asyncio.wait_for(recovered.wait(), TIMEOUT)

    monkeypatch.setattr(leader, "clean", clean)
    asyncio.run(main())
    assert "a passing fault" in caplog.text


def test_fastapi_dependency_serves_more_waiters_than_threads_and_reports_failures(monkeypatch, name):
    import dependency
    import uvicorn

    def charge(_=None):
        with closing(http.client.HTTPConnection(*listener.getsockname(), timeout=TIMEOUT)) as client:
            client.request("POST", "/accounts/7/charge")
            reply = client.getresponse()
            return reply.status, reply.read()

    web = uvicorn.Server(uvicorn.Config(dependency.app, log_config=None))
    with listening() as listener, ThreadPoolExecutor(51) as pool:
        pool.submit(web.run, [listener])
        try:
            with dependency.locks.mutex("lock:account:7"):
                replies = pool.map(charge, range(50))
                eventually(lambda: waiters(os.environ["LEASEHOLD_STORE"], "lock:account:7") == 50)
            assert len({token for status, token in replies if status == 200}) == 50
            with World() as world:
                with world.busy("lock:account:7"):
                    assert charge()[0] == 409
                with world.unavailable():
                    assert charge()[0] == 503
                monkeypatch.setattr(dependency, "book", lambda _, held: world.lose(held.name))
                assert charge()[0] == 503
        finally:
            web.should_exit = True


def test_django_lock_is_held_until_the_transaction_ends(redis_url, name):
    code = """
        import contextlib, logging, django
        logging.disable()
        from django.conf import settings
        settings.configure(DATABASES={"default": dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:")})
        django.setup()
        from django.db import connection, transaction
        from pyleasehold.testing import World
        from until_commit import atomic, lock_until_commit, locks
        sql = connection.cursor().execute
        sql("CREATE TABLE bills (due)")
        def show(when):
            print(when, len(locks.mutex("a").holders()), *sql("SELECT count(*) FROM bills").fetchone())
        @atomic()
        def bill(then):
            with transaction.atomic():
                assert lock_until_commit("a") is lock_until_commit("a")
                sql("INSERT INTO bills VALUES (1)")
            transaction.on_commit(lambda: show("committed"))
            then()
        bill(int)
        show("ended")
        with contextlib.suppress(ZeroDivisionError):
            bill(lambda: 1 / 0)
        show("failed")
        with World() as world, contextlib.suppress(pyleasehold.LockLost):
            bill(lambda: world.lose("a"))
        show("lost")
    """
    assert printed(*program(redis_url, name, code)) == [
        "committed 1 1",
        "ended 0 1",
        "failed 0 1",
        "lost 0 1",
    ]


def test_celery_task_of_a_killed_worker_is_not_skipped_when_it_comes_again(start, server, redis_url, name):
    worker = f"""
        import os, redis, tasks
        from celery.signals import task_retry, task_success
        server = redis.Redis.from_url({redis_url!r})
        def synchronize(account_id, fencing_token):
            if server.incr("{name}-attempts") == 1:
                server.persist("{name}:lock:sync:7")
                os.kill(os.getpid(), 9)
        @task_retry.connect
        def expire(**_):
            server.delete("{name}:lock:sync:7")
        @task_success.connect
        def report(result, **_):
            server.rpush("{name}-results", str(result))
        tasks.synchronize = synchronize
        tasks.app.conf.update(broker_url={redis_url!r}, task_default_queue={name!r}, worker_lost_wait=0.1)
        tasks.app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
        tasks.sync_account.delay(7)
        tasks.app.worker_main("worker --concurrency=1 --without-mingle --without-gossip --without-heartbeat".split())
    """
    start(sys.executable, "-c", textwrap.dedent(worker), stdout=subprocess.DEVNULL)
    assert eventually(lambda: server.lpop(f"{name}-results")) == b"done"


def test_django_work_keeps_its_lock_when_the_client_hangs_up(start, redis_url, name):
    code = """
        import asyncio, async_view, django.conf, uvicorn
        django.conf.settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="x")
        from django.core.asgi import get_asgi_application
        from django.urls import path
        async def view(request):
            task = asyncio.create_task(async_view.charge(request, 7))
            try: return await asyncio.shield(task)
            except asyncio.CancelledError:
                task.cancel()
                print("cancelled")
                raise
        urlpatterns = [path("", view)]
        async_view.book = lambda *_: (print("began"), input(), print("ended"))
        uvicorn.run(get_asgi_application(), fd=int(sys.argv[1]), log_level="error")
    """
    with listening() as listener:
        web = start(*program(redis_url, name, code), str(listener.fileno()), pass_fds=[listener.fileno()])
        client = http.client.HTTPConnection(*listener.getsockname(), timeout=TIMEOUT)
    with closing(client):
        client.request("GET", "/")
        assert line(web) == "began"
    assert line(web) == "cancelled"
    with closing(client):
        client.request("GET", "/")
        eventually(lambda: waiters(os.environ["LEASEHOLD_STORE"], "lock:account:7"))
        web.stdin.write(b"\n\n")
        assert [line(web) for _ in range(3)] == ["ended", "began", "ended"]
        assert client.getresponse().status == 200


@pytest.mark.parametrize("recipe", ["async_view", "fenced"])
def test_django_connection_to_another_database_is_returned_without_a_query(
    redis_url: str, name: str, recipe: str
) -> None:
    code = f"""
        from django.conf import settings
        settings.configure(DATABASES={{"default": dict(ENGINE="django.db.backends.sqlite3", NAME=name)}})
        from django.db import connection
        from django.db.backends.signals import connection_created
        from {recipe} import return_connection
        connection.pool = True  # as on Oracle
        connection_created.connect(lambda **_: print("connected"), weak=False)
        return_connection()
        connection.ensure_connection()
        return_connection()
        print(connection.connection)
    """
    assert printed(*program(redis_url, name, code)) == ["connected", "None"]


def shortened(recipe):
    """The recipe with hours of 10 s, because simulating all renewals of a real hour is slow."""
    module = types.ModuleType(f"short_{recipe}")
    exec((RECIPES / f"{recipe}.py").read_text().replace("3600", "10"), vars(module))  # noqa: S102
    return module


def test_celery_task_that_hangs_loses_its_lock(monkeypatch, lock_world):
    tasks = shortened("tasks")
    monkeypatch.setattr(tasks, "synchronize", lambda *_: lock_world.advance(11))
    with pytest.raises(pyleasehold.LockLost, match="maximum hold"):
        tasks.sync_account(7)


def test_celery_task_with_an_expired_or_used_handle_is_queued_again(monkeypatch, lock_world):
    import tasks

    handles, settled, queued = [], [], []
    monkeypatch.setattr(tasks.settle_handed_over, "delay", lambda _, handle: handles.append(handle))
    monkeypatch.setattr(tasks.settle_account, "delay", queued.append)
    monkeypatch.setattr(tasks, "settle", lambda account_id, _: settled.append(account_id))
    tasks.queue_once(7)
    lock_world.advance(601)
    tasks.settle_handed_over(7, handles[0])
    tasks.queue_once(8)
    for _ in range(2):
        tasks.settle_handed_over(8, handles[1])
    assert (settled, queued) == ([8], [7, 8])


def test_celery_task_uses_its_handle_again_after_an_outage(monkeypatch, lock_world):
    import tasks
    from celery.exceptions import Retry

    handles, settled, queued = [], [], []
    monkeypatch.setattr(tasks.settle_handed_over, "delay", lambda _, handle: handles.append(handle))
    monkeypatch.setattr(tasks.settle_handed_over, "retry", lambda **_: Retry())
    monkeypatch.setattr(tasks.settle_account, "delay", queued.append)
    monkeypatch.setattr(tasks, "settle", lambda account_id, _: settled.append(account_id))
    tasks.queue_once(7)
    with lock_world.unavailable(), pytest.raises(Retry):
        tasks.settle_handed_over(7, handles[0])
    tasks.settle_handed_over(7, handles[0])
    assert (settled, queued) == ([7], [])


def test_scheduled_job_waits_for_the_store_and_keeps_its_lock_however_slow_it_is(monkeypatch, lock_world):
    scheduler = shortened("scheduler")
    start = lock_world.now
    with lock_world.unavailable(), pytest.raises(pyleasehold.LeaseholdError):
        scheduler.send_report()
    assert lock_world.now - start > timedelta(seconds=50)
    monkeypatch.setattr(scheduler, "print", lambda *_, **__: lock_world.advance(240), raising=False)
    scheduler.send_report()
    assert scheduler.locks.history("report").last_success is not None
