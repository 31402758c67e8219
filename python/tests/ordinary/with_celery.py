"""A Celery worker with a backlog of every task that the recipe and the reference have."""

import itertools
import sys
import time
from collections import Counter
from pathlib import Path

import pyleasehold
import pytest
from events import ADDRESS, Server, failures, live_through_a_day, record, recorded, reserve_port
from pasted.manual import recipe
from support import TIMEOUT, eventually

# Reports to the test, through these files.
BEGUN, ATTEMPTS, ROWS, WORKERS = map(Path, ["begun", "attempts", "rows", "workers"])
HOOKS = """
import time
from contextlib import suppress
from pathlib import Path
from celery.signals import task_postrun, task_prerun, worker_ready
from celery.worker.consumer import consumer
from events import record, recorded

# Celery 5.7 closes a lost connection to its broker twice. The second time can raise this error, which ends the worker.
def ignore_more_errors(*call, ignore_errors=consumer.ignore_errors):
    with suppress(AttributeError):
        ignore_errors(*call)

consumer.ignore_errors = ignore_more_errors

def work(number, *_):
    began = time.monotonic()
    if not any(it["number"] == number for it in recorded(Path("rows"))):
        time.sleep(0.02)
        record("rows", began, number=number)

@task_prerun.connect
def begin(task, args, **_):
    task.request.began = time.monotonic()
    record("begun", task.request.began, number=args[0])

@task_postrun.connect
def end(task, args, retval, state, **_):
    error = None if state == "SUCCESS" else f"{task.name}: {type(getattr(retval, 'exc', retval)).__name__}"
    record("attempts", task.request.began, error, number=args[0], state=state)

@worker_ready.connect
def ready(**_):
    record("workers", time.monotonic())
"""

PROGRAM = """
import contextlib, re, types
import pyleasehold, tasks
from pasted.manual import read
from tasks import app, locks

tasks.synchronize = tasks.settle = work
transaction = types.SimpleNamespace(atomic=lambda durable: contextlib.nullcontext())
[example] = re.findall(r"```python,shown\\n(.*?)```", read("docs/reference/python.md"), re.DOTALL)
exec(example.replace("...", "work(order_id)"))
assert RETRY == tasks.RETRY

@app.task(**RETRY)
@locks.mutex("lock:invoice:{user_id}").skip_if_busy
def invoice(user_id):
    work(user_id)
"""
TASKS = ("shop.invoice", "shop.pay", "tasks.sync_account", "tasks.settle_account")


def launch(start):
    running = len(recorded(WORKERS))
    worker = f"celery --app shop worker --concurrency=2 --hostname={running} --without-mingle"
    process = start(sys.executable, "-m", *worker.split(), stdout=None)
    eventually(lambda: len(recorded(WORKERS)) > running)
    return process


def numbers_in(journal):
    return {it["number"] for it in recorded(journal)}


def wait_for(numbers):
    """Waits until each of these tasks has written its row, or has failed for good."""

    def failed():
        return {it["number"] for it in recorded(ATTEMPTS) if it["state"] not in ("SUCCESS", "RETRY")}

    eventually(lambda: time.sleep(0.1) or numbers <= numbers_in(ROWS) | failed(), 3 * TIMEOUT)


class Worker:
    def __init__(self, store, start, is_broker_shared):
        self.store, self.start, self.is_broker_shared = store, start, is_broker_shared
        self.process, self.numbers, self.seen = launch(start), itertools.count(), 0
        self.producer = {"__name__": "tasks"}
        exec(recipe("tasks").code, self.producer)  # noqa: S102 - the manual's own code

    def deploy(self):
        self.process.terminate()
        assert self.process.wait(TIMEOUT) == 0
        self.process = launch(self.start)

    def send(self, number):
        task = TASKS[number % len(TASKS)]
        # Only the lock keeps a double click from paying twice.
        for _ in range(2 if task == "shop.pay" else 1):
            self.producer["app"].send_task(task, [number])

    def enqueue(self, count):
        numbers = list(itertools.islice(self.numbers, count))
        for number in numbers:
            self.send(number)
        return set(numbers)

    def hand_over(self, count):
        """Returns the numbers of the tasks that `queue_once` has queued."""
        numbers = set()
        for number in itertools.islice(self.numbers, count):
            began = time.monotonic()
            try:
                self.producer["queue_once"](number)
                numbers.add(number)
            except pyleasehold.LeaseholdError as error:
                record(ATTEMPTS, began, f"queue_once: {type(error).__name__}", number=number, state="FAILURE")
        return numbers

    def work_through(self, event):
        backlog = self.enqueue(60) | self.hand_over(5) | self.enqueue(40)
        eventually(lambda: backlog & numbers_in(ROWS))
        event()
        later = self.enqueue(20)
        wait_for(later)
        if self.is_broker_shared:
            # A worker that loses its broker drops the messages that it has fetched, and Celery takes an hour to
            # deliver them again. A flush erases the queued ones. Neither kind has reached a lock yet.
            for number in backlog - numbers_in(BEGUN):
                self.producer["app"].send_task("shop.pay", [number])
        wait_for(backlog)
        eventually(lambda: len(recorded(ATTEMPTS)) >= len(recorded(BEGUN)))
        attempts = recorded(ATTEMPTS)[self.seen :]
        self.seen += len(attempts)
        written = Counter(it["number"] for it in recorded(ROWS))
        sent = backlog | later
        protected = sent - {it["number"] for it in attempts if self.store.was_flushed_during(it)}
        lost, repeated = sum(not written[it] for it in sent), sum(written[it] > 1 for it in protected)
        faults = Counter({"tasks lost": lost, "rows repeated": repeated})
        return faults + failures(self.store, attempts)


@pytest.mark.parametrize("length", ["quick", "full"])
@pytest.mark.parametrize("broker", ["shared", "separate"])
def test_celery(store, start, monkeypatch, tmp_path, broker, length):
    Path("shop.py").write_text(HOOKS + PROGRAM)
    url, is_shared = store.url, broker == "shared"
    with reserve_port() as reservation:
        if not is_shared:
            port = reservation.getsockname()[1]
            Server(start, tmp_path / "broker", ADDRESS, port).launch()
            url = f"redis://{ADDRESS}:{port}"
        monkeypatch.setenv("CELERY_BROKER_URL", url)
        worker = Worker(store, start, is_shared)
        # Celery itself exits if its broker becomes a replica under an open connection.
        live_through_a_day(worker, store, length == "quick", closes_connections=is_shared)


# Its first attempt goes on only when Redis has stopped.
LATE_TASK = """
from support import eventually
import tasks as recipe
from tasks import app


@task_prerun.connect
def wait_for_the_outage(task, **_):
    eventually(lambda: task.request.retries or Path("stopped").exists())

recipe.synchronize = recipe.settle = work
recipe.{task}.delay(7)
"""


@pytest.mark.parametrize("task", ["sync_account", "settle_account"])
def test_retry_waits_for_its_broker(store, start, monkeypatch, task):
    Path("shop.py").write_text(HOOKS + LATE_TASK.format(task=task))
    monkeypatch.setenv("CELERY_BROKER_URL", store.url)
    launch(start)
    eventually(lambda: recorded(BEGUN) and not store.master.client.exists("unacked"))
    store.restart(while_down=Path("stopped").touch)
    wait_for({7})
    assert numbers_in(ROWS) == {7}, recorded(ATTEMPTS)
