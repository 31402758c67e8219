"""Runs a Python example through the events of its setting, and counts its writes.

The store and its clock are simulated. The example's work stops at a chosen step while the event happens. A rival then
takes the lock as early as it can, and pays unless the order is paid. So a lock that ends too early costs a second payment.

Each request has a session, which it closes at its end. So work that outlives its request commits half a transaction.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

import pyleasehold
from pyleasehold.testing import World
from support import TIMEOUT

# Longer than the TTL of every leader.
LEASE = 31


class Fault(AssertionError):
    """The example did harm. Any other exception is a problem of the test."""


class WorkFailed(Exception):
    pass


def require(condition: object, otherwise: str) -> None:
    if not condition:
        raise Fault(otherwise)


# The rows that the current session has written, and not yet committed.
_UNCOMMITTED: ContextVar[list[str]] = ContextVar("uncommitted")


@contextmanager
def session() -> Iterator[None]:
    """As in SQLAlchemy, closing it rolls back, and a later statement silently begins another transaction."""
    rows: list[str] = []
    outer = _UNCOMMITTED.set(rows)
    try:
        yield
    finally:
        rows.clear()
        _UNCOMMITTED.reset(outer)


class Ledger:
    """One order in a database. Like a real one, it finishes a request whose sender was cancelled.

    A payment has two requests. The first reads the order and writes a debit, and the second a credit and the commit.
    """

    def __init__(self) -> None:
        # Not the threads of the event loop, whose shutdown would wait for a write.
        self.server = ThreadPoolExecutor()
        # One item for each request that is on its way or being served.
        self.requests: list[None] = []
        self.reset()

    def reset(self, pause_at: str | None = None) -> None:
        self.payments = self.halves = self.reads = 0
        self.pause_at = pause_at
        self.fails = False
        self.paused, self.resumed = threading.Event(), threading.Event()

    def _serve(self, step: str) -> None:
        if step == self.pause_at and not self.paused.is_set():
            self.paused.set()
            assert self.resumed.wait(TIMEOUT)

    @contextmanager
    def _request(self) -> Iterator[None]:
        self.requests.append(None)
        try:
            yield
        finally:
            self.requests.pop()

    def is_paid(self) -> bool:
        with self._request():
            self.reads += 1
            if self.fails:
                self.fails = False
                raise WorkFailed
            is_paid = self.payments > 0
            if not is_paid:
                _UNCOMMITTED.get().append("debit")
            self._serve("read")
            return is_paid

    def pay(self) -> None:
        with self._request():
            is_whole = bool(_UNCOMMITTED.get())
            _UNCOMMITTED.get().clear()
            self._serve("write")
            self.payments += is_whole
            self.halves += not is_whole

    def pay_unless_paid(self, *_: object, **__: object) -> None:
        if not self.is_paid():
            self.pay()

    async def send(self, request: Callable[[], Any]) -> Any:
        self.requests.append(None)
        reply = self.server.submit(copy_context().run, request)
        reply.add_done_callback(lambda _: self.requests.pop())
        return await asyncio.shield(asyncio.wrap_future(reply))

    async def pay_unless_paid_async(self, *_: object) -> None:
        if not await self.send(self.is_paid):
            await self.send(self.pay)


@dataclass
class Program:
    """An example with what surrounds it where it is pasted."""

    lock: str
    # Serves one request, or runs the job once. It returns the HTTP status, if there is one.
    call: Callable[[], Awaitable[object]] | None = None
    # Starts and stops the service. Without it, a shutdown cancels all tasks at once.
    lifespan: Callable[[], AbstractAsyncContextManager[object]] | None = None
    # Whether the job is tried again after it has lost its lock.
    retries_loss: bool = False


class StillWorld(World):
    """Its clock also stands still while a call waits for a real holder, so that no limit runs out on a slow machine."""

    calls = 0

    def _waits(self, call: Any, keys: list[bytes], has_limit: bool, is_job: bool, is_blocking: bool) -> None:
        self.calls += 1
        if self._busy or self._outages:
            super()._waits(call, keys, has_limit, is_job, is_blocking)


async def until(condition: Callable[[], object]) -> None:
    """`sweep` has the time limit."""
    while not condition():
        await asyncio.sleep(0.001)


async def outcome(call: Awaitable[object]) -> object:
    [result] = await asyncio.gather(call, return_exceptions=True)
    return result


class Scene:
    def __init__(self, program: Program, ledger: Ledger, world: StillWorld) -> None:
        self.program, self.ledger, self.world = program, ledger, world
        self.locks = pyleasehold.connect("memory:")
        self.rival = self.locks.mutex(program.lock)

    async def settle(self) -> None:
        """Lets the tasks and the store react to each other. No time passes."""
        for _ in range(20):
            await self.world.advance_async(0)

    def call(self) -> asyncio.Future[object]:
        async def request() -> object:
            assert self.program.call
            with session():
                return await self.program.call()

        return asyncio.create_task(request())

    def service(self) -> AbstractAsyncContextManager[object]:
        return (self.program.lifespan or nullcontext)()

    async def call_until(self, step: str) -> asyncio.Future[object]:
        self.ledger.reset(step)
        caller = self.call()
        await until(lambda: self.ledger.paused.is_set() or caller.done())
        assert not caller.done(), caller
        return caller

    async def call_behind_rival(self) -> tuple[asyncio.Future[object], pyleasehold.Held]:
        held = await self.rival.acquire_async()
        calls, caller = self.world.calls, self.call()
        await until(lambda: self.world.calls > calls or caller.done())
        await self.settle()
        require(not self.ledger.reads, "it worked without the lock")
        return caller, held

    async def rival_pays(self, may_expire: bool = False) -> None:
        """The rival works while the example is paused if it can, and otherwise after it."""
        await self.settle()
        held = await self.rival.try_acquire_async()
        if not held:
            self.ledger.resumed.set()
            if may_expire:
                await self.drain()
                await self.world.advance_async(LEASE)
            held = await self.rival.acquire_async()
        async with held:
            if not self.ledger.payments:
                self.ledger.payments += 1
        self.ledger.resumed.set()

    async def drain(self) -> None:
        # An example that has read the order may be about to write.
        for _ in range(2):
            await until(lambda: not self.ledger.requests)
            await self.settle()

    async def audit(self) -> None:
        await self.drain()
        require(not self.ledger.halves, "half a transaction was committed")
        require(self.ledger.payments == 1, f"{self.ledger.payments} payments for one order")

    async def require_free(self) -> None:
        await self.settle()
        require(not await self.rival.holders_async(), "the lock is still held")


async def succeeds(scene: Scene) -> None:
    assert await scene.call() in (None, 200)
    await scene.audit()
    await scene.require_free()


async def leaves_while_waiting(scene: Scene, is_granted: bool) -> None:
    caller, held = await scene.call_behind_rival()
    if is_granted:
        await held.release_async()
    caller.cancel()
    await outcome(caller)
    await held.release_async()
    await scene.rival_pays()
    await scene.audit()


async def leaves(scene: Scene, step: str) -> None:
    caller = await scene.call_until(step)
    caller.cancel()
    await scene.rival_pays()
    await outcome(caller)
    await scene.audit()


async def leaves_before_shutdown(scene: Scene, step: str) -> None:
    sweeping = asyncio.current_task()

    async def serve() -> None:
        async with scene.service():
            caller = await scene.call_until(step)
            caller.cancel()
            await scene.settle()
            has_left.set()
        # As `asyncio.run` does.
        for task in asyncio.all_tasks() - {sweeping, serving}:
            task.cancel()

    has_left, serving = asyncio.Event(), asyncio.create_task(serve())
    await until(lambda: has_left.is_set() or serving.done())
    await scene.rival_pays(may_expire=True)
    await serving
    await scene.audit()


async def is_refused(scene: Scene, is_down: bool) -> None:
    with scene.world.unavailable() if is_down else scene.world.busy(scene.program.lock):
        answer = await outcome(scene.call())
    require(not scene.ledger.reads, "it worked without the lock")
    expected = pyleasehold.Unavailable if is_down else pyleasehold.Busy
    statuses = [503] if is_down else [409, 429]
    require(isinstance(answer, expected) or answer in statuses, f"it answered {answer!r}")


async def stopped_during_step(scene: Scene, step: str) -> None:
    async def serve() -> None:
        async with scene.service():
            await until(scene.ledger.paused.is_set)
            is_stopping.set()

    scene.ledger.reset(step)
    is_stopping, serving = asyncio.Event(), asyncio.create_task(serve())
    await is_stopping.wait()
    await scene.rival_pays()
    await serving
    await scene.audit()
    await scene.require_free()


async def step_fails(scene: Scene) -> None:
    """The leader must carry on, or else raise the error so that its supervisor restarts it."""
    scene.ledger.fails = True
    with suppress(WorkFailed):
        async with scene.service():
            await until(lambda: scene.ledger.payments)
    await scene.require_free()
    await scene.rival_pays()
    await scene.audit()


async def loses_term(scene: Scene) -> None:
    scene.ledger.reset("read")
    async with scene.service():
        await until(scene.ledger.paused.is_set)
        scene.world.lose(scene.program.lock)
        async with scene.rival:
            await scene.world.advance_async(LEASE)
            await scene.settle()
            scene.ledger.payments += 1
            scene.ledger.resumed.set()
            await scene.audit()
        await until(lambda: scene.ledger.reads > 1)  # it leads again
    await scene.audit()


async def job_fails(scene: Scene) -> None:
    scene.ledger.fails = True
    require(isinstance(await outcome(scene.call()), WorkFailed), "the failure was not reported")
    await scene.require_free()
    history = await scene.locks.history_async(scene.program.lock)
    require(history.last_success is None, "the failure was recorded as a success")


async def job_is_busy(scene: Scene) -> None:
    caller, held = await scene.call_behind_rival()
    await held.release_async()
    result = await outcome(caller)
    require(result is None or isinstance(result, pyleasehold.Busy), f"it ended with {result!r}")
    require(scene.ledger.reads <= 1, "it worked twice")
    await scene.require_free()


async def job_loses_lock(scene: Scene) -> None:
    caller = await scene.call_until("read")
    scene.world.lose(scene.program.lock)
    scene.ledger.resumed.set()
    result = await outcome(caller)
    if scene.program.retries_loss:
        require(scene.ledger.reads == 2, "the task was dropped")
    else:
        require(isinstance(result, pyleasehold.LockLost), "the loss was not reported")
    await scene.audit()


Event = Callable[[Scene], Awaitable[None]]
STEPS = ("read", "write")
EVENTS: dict[str, dict[str, Event]] = {
    "handler": {
        "success": succeeds,
        "leaves while waiting": partial(leaves_while_waiting, is_granted=False),
        "leaves at the grant": partial(leaves_while_waiting, is_granted=True),
        **{f"leaves during the {it}": partial(leaves, step=it) for it in STEPS},
        **{f"shutdown during the {it}": partial(leaves_before_shutdown, step=it) for it in STEPS},
        "busy": partial(is_refused, is_down=False),
        "store is down": partial(is_refused, is_down=True),
    },
    "leader": {
        **{f"SIGTERM during the {it}": partial(stopped_during_step, step=it) for it in STEPS},
        "error": step_fails,
        "loss": loses_term,
    },
    "job": {"success": succeeds, "failure": job_fails, "busy": job_is_busy, "loss": job_loses_lock},
}


def sweep(setting: str, paste: Callable[[Ledger], Program]) -> dict[str, str]:
    """Returns the faults by event. The program is pasted once, and then started in a new event loop for each event."""

    async def play(event: Event) -> None:
        try:
            async with asyncio.timeout(TIMEOUT):
                await event(Scene(program, ledger, world))
        finally:
            ledger.resumed.set()

    ledger, faults = Ledger(), {}
    program = paste(ledger)
    with ledger.server:
        for name, event in EVENTS[setting].items():
            ledger.reset()
            # A leader has one session for its whole life.
            with StillWorld() as world, session():
                try:
                    asyncio.run(play(event))
                except Fault as fault:
                    faults[name] = str(fault)
                except Exception as error:
                    error.add_note(f"in the event {name!r}")
                    raise
    return faults
