"""Pastes each Python example into a program: supplies its free names, and calls it as its framework would."""

import asyncio
import re
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Annotated, Any
from unittest.mock import MagicMock

import pyleasehold
from asgiref.sync import sync_to_async
from fastapi import Depends, FastAPI

from .manual import Source, recipe
from .sweep import Ledger, Program, session

ORDER, ACCOUNT, COUPON = "lock:order:7", "lock:account:7", "lock:coupon:spring"


def run(code: str, **names: Any) -> dict[str, Any]:
    # Celery identifies a task by its module's name.
    module = {"__name__": f"pasted_{uuid.uuid4().hex}", "locks": pyleasehold.connect("memory:")}
    names = module | {"asyncio": asyncio, "pyleasehold": pyleasehold, "WAIT": 5, "THREADS": 8} | names
    exec(code, names)  # noqa: S102 - the manual's own code
    return names


def load(source: Source, **replacements: Any) -> dict[str, Any]:
    """Imports a recipe, and then replaces some of its globals."""
    module = run(source.code)
    module.update(replacements)
    return module


def on_thread(lock: str, function: Callable[..., object], *arguments: object, **options: Any) -> Program:
    """A blocking request, whose thread opens and closes its session."""
    return Program(lock, partial(asyncio.to_thread, session()(function), *arguments), **options)


class Database:
    """Stands in for Django's `transaction`, a pool, a connection and a session. Only a commit sends the write."""

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.is_due = False

    def pay_unless_paid(self, *_: object) -> None:
        self.is_due = not self.ledger.is_paid()

    def commit(self) -> None:
        is_due, self.is_due = self.is_due, False
        if is_due:
            self.ledger.pay()

    @contextmanager
    def atomic(self, durable: bool = False) -> Iterator[Database]:
        try:
            yield self
            self.commit()
        finally:
            self.is_due = False

    begin = connection = atomic
    non_atomic_requests = staticmethod(lambda view: view)
    expire_all = flush = get_one = scalars = MagicMock()


class AsyncDatabase(Database):
    async def pay_unless_paid(self, *_: object) -> None:
        self.is_due = not await self.ledger.send(self.ledger.is_paid)

    async def commit(self) -> None:
        if self.is_due:
            await self.ledger.send(super().commit)

    async def flush(self) -> None:
        pass

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[AsyncDatabase]:
        try:
            yield self
            await self.commit()
        finally:
            self.is_due = False

    begin = transaction

    def acquire(self) -> nullcontext[AsyncDatabase]:
        return nullcontext(self)


def names_for(database: Database) -> dict[str, Any]:
    return {
        "transaction": database,
        "connection": None,
        "pay_unless_paid": database.pay_unless_paid,
        "Order": MagicMock(),
        "select": MagicMock(),
        "HttpResponse": lambda _, status=200: status,
    }


def redeem(source: Source, ledger: Ledger) -> Program:
    page = run(source.code)

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        yield
        await page.get("shut_down", page["locks"].close_async)()

    return Program(COUPON, partial(page["redeem"], ledger.pay_unless_paid_async), lifespan)


def buy(source: Source, ledger: Ledger) -> Program:
    return on_thread(COUPON, run(source.code)["buy"], ledger.pay_unless_paid)


def refresh(source: Source, ledger: Ledger) -> Program:
    function = run(source.code)["refresh"]

    def view() -> int:
        function(ledger.pay_unless_paid)
        return 200 if ledger.reads else 409

    return on_thread("lock:front-page", view)


def script(work: str, lock: str, source: Source, ledger: Ledger) -> Program:
    """A block that runs at once. It prints `work` in place of its work, and may print an answer."""

    def call() -> int | None:
        answers = []

        def record(text: str, *_: object) -> None:
            if text.startswith(work):
                ledger.pay_unless_paid()
            elif text.startswith("answer "):
                answers.append(int(text.split()[1]))

        # The Python guide leaves that call to a scheduler.
        run(source.code, print=record).get("every_hour", lambda: None)()
        return answers[0] if answers else None

    return on_thread(lock, call)


def work_in_thread(source: Source, ledger: Ledger) -> Program:
    return Program(ORDER, partial(run(source.code, pay_unless_paid=ledger.pay_unless_paid)["pay_async"], 7))


def transaction(source: Source, ledger: Ledger) -> Program:
    """`pay` takes a request, a pool or a session."""
    database = Database(ledger)
    return on_thread(ORDER, run(source.code, **names_for(database))["pay"], database, 7)


def async_transaction(source: Source, ledger: Ledger) -> Program:
    database = AsyncDatabase(ledger)
    return Program(ORDER, partial(run(source.code, **names_for(database))["pay"], database, 7))


def async_view(source: Source, ledger: Ledger) -> Program:
    module = load(source, book=session()(ledger.pay_unless_paid), **names_for(Database(ledger)))
    # On the threads of the event loop, whose end waits for them.
    module["book_alone"] = sync_to_async(module["book_alone"].func, thread_sensitive=False)
    return Program(ACCOUNT, partial(module["charge"], None, 7))


def fenced(source: Source, ledger: Ledger) -> Program:
    database = Database(ledger)
    module = load(source, raise_fence=MagicMock(), **names_for(database))

    def view() -> None:
        with module["fenced"](module["locks"].mutex(ORDER, wait=5)):
            database.pay_unless_paid()

    return on_thread(ORDER, view)


def until_commit(source: Source, ledger: Ledger) -> Program:
    database = Database(ledger)
    module = load(source, transaction=database)

    @module["atomic"]()
    def view() -> None:
        module["lock_until_commit"](ORDER)
        database.pay_unless_paid()

    return on_thread(ORDER, view)


def served(module: dict[str, Any], path: str) -> Program:
    """Posts to the application of `dependency.py`."""
    app: FastAPI = module["app"]

    async def post() -> int:
        sent = asyncio.Queue[Any]()
        scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", "headers": []}
        await app(scope, asyncio.Future, sent.put)
        return sent.get_nowait()["status"]

    return Program(ACCOUNT, post, partial(module["lifespan"], app))


def dependency(source: Source, ledger: Ledger) -> Program:
    return served(load(source, book=session()(ledger.pay_unless_paid)), "/accounts/7/charge")


def with_session(source: Source, database: Database) -> dict[str, Any]:
    async def get_session() -> Database:
        database.is_due = False  # as in a new session
        return database

    names = {"Session": Database, "AsyncSession": AsyncDatabase, "Annotated": Annotated, "Depends": Depends}
    module = load(recipe("dependency"), get_session=get_session, **names, **names_for(database))
    return run(source.code, **module)


def locked_session(source: Source, ledger: Ledger) -> Program:
    return served(with_session(source, Database(ledger)), "/accounts/7/orders/7/pay")


def charge_in_locked_session(source: Source, ledger: Ledger) -> Program:
    """The handler pays through another service, so no rollback takes the payment back."""
    database = Database(ledger)
    database.pay_unless_paid = session()(ledger.pay_unless_paid)
    return served(with_session(source, database), "/accounts/7/orders/7/pay")


def locked_async_session(source: Source, ledger: Ledger) -> Program:
    module = with_session(source, AsyncDatabase(ledger))
    locked_session = module["LockedSession"]  # noqa: F841 - FastAPI evaluates the annotation below

    @module["app"].post("/{account_id}")
    async def pay(session: locked_session) -> None:
        await session.pay_unless_paid()

    return served(module, "/7")


def leader_with(source: Source, step: Callable[[], Awaitable[None]]) -> dict[str, Any]:
    code, count = re.subn(r'print\(f"worker .*', "await step()", source.code)
    assert count == 1
    return run(code, step=step)


def leader(source: Source, ledger: Ledger) -> Program:
    module = leader_with(source, ledger.pay_unless_paid_async)
    return Program("cleaner", lifespan=partial(module["lifespan"], module["app"]))


def leader_with_progress(source: Source, ledger: Ledger) -> Program:
    page = run(source.code, step=ledger.pay_unless_paid_async)

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        try:
            async with asyncio.TaskGroup() as group:
                main = group.create_task(page["main"]())
                yield
                main.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    return Program("scheduler", lifespan=lifespan)


def scheduler(source: Source, ledger: Ledger) -> Program:
    return on_thread("report", load(source, print=ledger.pay_unless_paid)["send_report"])


def periodic_task(source: Source, ledger: Ledger) -> Program:
    task = load(source, synchronize=ledger.pay_unless_paid)["sync_account"]

    def worker() -> None:
        task.apply([7]).get()

    return on_thread("lock:sync:7", worker, retries_loss=True)


def retried_task(source: Source, ledger: Ledger) -> Program:
    task = load(source, settle=ledger.pay_unless_paid)["settle_account"]
    return on_thread(ACCOUNT, lambda: task.apply([7]).get(), retries_loss=True)


def handed_over_task(source: Source, ledger: Ledger) -> Program:
    module, queue = load(source, settle=ledger.pay_unless_paid), []
    for name in ("settle_account", "settle_handed_over"):
        task = module[name]
        module[name] = SimpleNamespace(delay=lambda *it, task=task: queue.append(partial(task.apply, it)))

    def worker() -> None:
        module["queue_once"](7)
        while queue:
            queue.pop()().get()

    return on_thread(ACCOUNT, worker, retries_loss=True)
