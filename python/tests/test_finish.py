"""`Held.finish_async`, on asyncio's loop and uvloop, and with eager tasks. Mostly in simulated time."""

import asyncio
import gc
import inspect
import signal
import subprocess
import threading
import weakref
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import ContextVar

import anyio
import pyleasehold
import pytest
import uvloop
from pyleasehold import Deadlock, LockLost
from support import TIMEOUT, eventually, line, printed, program

locks = pyleasehold.connect("memory:")
mutex = locks.mutex("a")
LEFT = "left to expire"
# The tasks that enforce the time limit.
spared = weakref.WeakSet()


def eager_loop():
    loop = asyncio.new_event_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    return loop


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop, eager_loop])
def run(request, lock_world):
    async def limited(test):
        # Not `wait_for`, whose cancellation would be postponed.
        spared.add(asyncio.current_task())
        task = asyncio.create_task(test())
        assert (await asyncio.wait([task], timeout=TIMEOUT))[0], "it hangs"
        task.result()

    with asyncio.Runner(loop_factory=request.param) as runner:
        yield lambda test: runner.run(limited(test))
    assert not pyleasehold._entries.callers and not pyleasehold._loop.finishing


def cancel_all_other_tasks():
    for task in asyncio.all_tasks() - {asyncio.current_task(), *spared}:
        task.cancel()


async def settle():
    """Lets the tasks and the store react to each other. No time passes."""
    for _ in range(20):
        await pyleasehold._process.world.advance_async(0)
        await asyncio.sleep(0)


class Work:
    """Runs until `end` is set. After a cancellation, it needs several turns of the loop to roll back."""

    def __init__(self, failure=None):
        self.begun, self.end, self.failure, self.events = asyncio.Event(), asyncio.Event(), failure, []

    async def __call__(self):
        self.begun.set()
        try:
            await self.end.wait()
        except asyncio.CancelledError:
            for _ in range(5):
                await asyncio.sleep(0)
            self.events.append("rolled back")
            raise
        if self.failure:
            raise self.failure
        self.events.append("committed")
        return "result"

    async def start(self, request):
        task = asyncio.create_task(request)
        await self.begun.wait()
        await settle()
        return task


async def under(lock, work):
    async with lock as held:
        return await held.finish_async(work)


async def under_plain_with(lock, work):
    with await lock.acquire_async() as held:
        return await held.finish_async(work)


async def without_a_block(lock, work):
    held = await lock.acquire_async()
    try:
        return await held.finish_async(work)
    finally:
        with suppress(LockLost):
            await held.release_async()


async def under_gather(lock, work):
    async with lock as held:
        return await asyncio.gather(held.finish_async(work))


async def under_wait_for(lock, work):
    async with lock as held:
        return await asyncio.wait_for(held.finish_async(work), TIMEOUT)


async def twice(lock, work):
    async with lock as held:
        return await held.finish_async(held.finish_async(work))


FORMS = [under, under_plain_with, without_a_block, under_gather, under_wait_for, twice]


async def enter(lock):
    async with lock as held:
        return held.fencing_token


async def outcome(call):
    [result] = await asyncio.gather(call, return_exceptions=True)
    return result


async def is_held(name="a"):
    await settle()
    return bool(await locks.mutex(name).holders_async())


def test_work_is_any_awaitable(run):
    class Awaitable:
        def __await__(self):
            return asyncio.sleep(0, 3).__await__()

    @run
    async def _():
        async with mutex as held:
            works = asyncio.sleep(0, 1), asyncio.create_task(asyncio.sleep(0, 2)), Awaitable()
            assert [await held.finish_async(it) for it in works] == [1, 2, 3]
            with pytest.raises(ZeroDivisionError):
                await held.finish_async(asyncio.to_thread(divmod, 1, 0))
            for wrong in (settle, None):
                with pytest.raises(TypeError, match=r"needs an awaitable.*finish_async\(work\(\)\)"):
                    await held.finish_async(wrong)
        assert not await is_held()


def test_work_runs_in_a_new_task_with_a_copy_of_the_context(run):
    variable = ContextVar("variable")

    async def work():
        seen = variable.get()
        variable.set("work")
        return seen, pyleasehold.current(), asyncio.current_task()

    @run
    @mutex
    async def _():
        variable.set("caller")
        seen, held, task = await pyleasehold.current().finish_async(work())
        assert (seen, variable.get(), held) == ("caller", "caller", pyleasehold.current())
        assert task is not asyncio.current_task()


@pytest.mark.parametrize("end", ["lost", "released"])
def test_work_never_begins_without_the_lock(run, lock_world, end):
    @run
    async def _():
        held, work = await mutex.acquire_async(), Work()
        lock_world.lose("a") if end == "lost" else await held.release_async()
        coroutine, future = work(), asyncio.Future()
        for it in (coroutine, future):
            with pytest.raises(LockLost, match=end):
                await held.finish_async(it)
        assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED and not work.begun.is_set()
        assert future.cancelled()


@pytest.mark.parametrize("form", FORMS)
def test_cancellations_wait_for_the_work(run, lock_world, caplog, monkeypatch, form):
    monkeypatch.setattr(pyleasehold._block, "_next_warning", 0)

    @run
    async def _():
        work = Work()
        request = await work.start(form(mutex, work()))
        for _ in range(3):
            request.cancel()
            await lock_world.advance_async(40)
            assert await is_held()
        assert not request.done()
        work.end.set()
        assert not await is_held()
        assert request.cancelled() and work.events == ["committed"]
        assert request.cancelling() == 3

    assert not caplog.records


def test_timeout_is_raised_after_the_work(run):
    async def request(work):
        async with mutex as held, asyncio.timeout(0):
            await held.finish_async(work)

    @run
    async def _():
        work = Work()
        task = await work.start(request(work()))
        assert not task.done()
        work.end.set()
        assert type(await outcome(task)) is TimeoutError
        assert (work.events, task.cancelling()) == (["committed"], 0)


def test_cancelled_scope_of_anyio_neither_spins_nor_swallows_a_later_cancellation(run):
    async def request(work):
        async with mutex as held:
            with anyio.CancelScope() as scope:
                scope.cancel()
                try:
                    await held.finish_async(work)
                except asyncio.CancelledError as error:
                    seen.append(str(error))
                    raise

    seen = []

    @run
    async def _():
        for is_cancelled_again in (False, True):
            work = Work()
            task = await work.start(request(work()))
            assert task.cancelling() == 1
            if is_cancelled_again:
                task.cancel("shutdown")
                await settle()
            work.end.set()
            await outcome(task)
            assert seen.pop().endswith("shutdown") == is_cancelled_again
            assert (task.cancelled(), work.events) == (is_cancelled_again, ["committed"])
            assert not await is_held()


@pytest.mark.parametrize("lock_is", ["outside", "inside"])
def test_timeout_inside_a_cancelled_scope_of_anyio_does_not_end_the_task(run, lock_is):
    timeout = None

    async def request(work):
        nonlocal timeout
        async with AsyncExitStack() as stack:
            held = lock_is == "outside" and await stack.enter_async_context(mutex)
            with anyio.CancelScope() as scope, suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout, held or mutex as held:
                    scope.cancel()
                    await held.finish_async(work)
        return "went on"

    @run
    async def _():
        work = Work()
        task = await work.start(request(work()))
        timeout.reschedule(0)
        await settle()
        work.end.set()
        assert (await outcome(task), task.cancelling(), work.events) == ("went on", 0, ["committed"])


@pytest.mark.parametrize(
    "events", ["scope cancel timeout", "scope timeout cancel", "cancel+scope timeout", "scope cancel loss"]
)
@pytest.mark.parametrize("timeout_is", ["outside", "inside"])
def test_real_cancellation_survives_a_scope_of_anyio_and_a_timeout_or_loss(
    run, lock_world, events, timeout_is
):
    actions = {"loss": lambda: lock_world.lose("a")}

    async def request(work):
        with suppress(TimeoutError, LockLost):
            async with mutex as held, asyncio.timeout(None) as outside:
                with anyio.CancelScope() as scope:
                    async with asyncio.timeout(None) as inside:
                        timeout = outside if timeout_is == "outside" else inside
                        actions.update(scope=scope.cancel, timeout=lambda: timeout.reschedule(0))
                        await held.finish_async(work)

    @run
    async def _():
        work = Work()
        task = await work.start(request(work()))
        actions["cancel"] = task.cancel
        for together in events.split():
            for event in together.split("+"):
                actions[event]()
            await settle()
        work.end.set()
        await outcome(task)
        assert task.cancelled()


@pytest.mark.parametrize("scope_is", ["outside", "inside"])
def test_loss_after_a_cancellation_by_anyio_ends_the_block(run, lock_world, scope_is):
    async def request(work):
        with anyio.CancelScope() as outside:
            async with mutex as held:
                with anyio.CancelScope() as inside:
                    (outside if scope_is == "outside" else inside).cancel()
                    await held.finish_async(work())
                work.events.append("went on without the lock")

    @run
    async def _():
        work = Work()
        task = await work.start(request(work))
        lock_world.lose("a")
        assert isinstance(await outcome(task), type(None) if scope_is == "outside" else LockLost)
        assert (work.events, task.cancelling()) == (["rolled back"], 0)


def test_failure_during_a_cancellation_is_logged(run, caplog):
    @run
    async def _():
        work = Work(LookupError("no such order"))
        request = await work.start(under(mutex, work()))
        request.cancel()
        work.end.set()
        assert not await is_held() and request.cancelled()

    [record] = eventually(lambda: caplog.records)
    assert (record.event, record.lock) == ("exception replaced", "a")
    assert "Traceback" in record.message and "no such order" in record.message


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
def test_exit_passes_through_the_caller(run, kind, is_cancelled):
    async def request(work):
        with pytest.raises(kind):
            await under(mutex, work)

    @run
    async def _():
        work = Work(kind())
        task = await work.start(request(work()))
        if is_cancelled:
            task.cancel()
        work.end.set()
        await task
        # Unlike its own `sys.exit`, an interrupt cuts the work off.
        assert await is_held() == (kind is KeyboardInterrupt)


@pytest.mark.parametrize("form", [under, under_gather, under_wait_for, twice])
@pytest.mark.parametrize("end", ["loss", "max_hold"])
def test_loss_under_async_with_cancels_the_work(run, lock_world, form, end):
    @run
    async def _():
        work = Work()
        request = await work.start(form(locks.mutex("a", max_hold=60), work()))
        lock_world.lose("a") if end == "loss" else await lock_world.advance_async(61)
        assert isinstance(await outcome(request), LockLost)
        assert (work.events, request.cancelling()) == (["rolled back"], 0)


@pytest.mark.parametrize("lost", ["b", "bc", "abc"])
def test_losses_of_enclosing_locks_cancel_the_work_once(run, lock_world, lost):
    async def request(work):
        async with locks.election("b"), locks.mutex("c"):
            await twice(mutex, work)

    async def work():
        with suppress(asyncio.CancelledError):
            await first()
        await rollback()

    first, rollback = Work(), Work()

    @run
    async def _():
        task = await first.start(request(work()))
        for name in lost:
            lock_world.lose(name)
            await settle()
        assert rollback.begun.is_set() and not task.done()
        rollback.end.set()
        assert isinstance(await outcome(task), LockLost) and rollback.events == ["committed"]
        # The inner call raised the cancellation, which cut off the work of the outer one.
        assert await is_held() == ("a" not in lost)


@pytest.mark.parametrize("form", [under_plain_with, without_a_block])
@pytest.mark.parametrize("first", ["loss", "cancellation"])
def test_loss_elsewhere_cancels_the_work_only_while_a_cancellation_waits(run, lock_world, form, first):
    @run
    async def _():
        work = Work()
        request = await work.start(form(mutex, work()))
        events = [lambda: lock_world.lose("a"), request.cancel]
        for event in events if first == "loss" else reversed(events):
            assert not work.events
            event()
            await settle()
        assert request.cancelled() and request.cancelling() == 1 and work.events == ["rolled back"]


def test_call_in_a_block_counts_as_a_nested_with(run):
    async def request(works):
        async with mutex as held:
            await asyncio.gather(*(held.finish_async(it()) for it in works))

    @run
    async def _():
        short, long = Work(), Work()
        task = await long.start(request([short, long]))
        task.cancel()
        short.end.set()
        assert await is_held() and task.cancelled()
        long.end.set()
        assert not await is_held() and long.events == ["committed"]


@pytest.mark.parametrize("end", ["hand_over", "release"])
@pytest.mark.parametrize("way", ["task", "thread", "twice", "gather"])
def test_work_can_hand_over_or_release_the_lock_of_its_block(run, caplog, way, end):
    @run
    async def _():
        async with mutex as held:
            work = (
                asyncio.to_thread(getattr(held, end)) if way == "thread" else getattr(held, f"{end}_async")()
            )
            call = held.finish_async(held.finish_async(work) if way == "twice" else work)
            handle = (await asyncio.gather(call))[0] if way == "gather" else await call
        if end == "hand_over":
            await (await mutex.take_over_async(handle)).release_async()
        assert not await is_held()

    pyleasehold._native.flush_logs()
    assert not caplog.records


def test_work_cannot_end_a_hold_that_other_code_relies_on(run):
    @run
    async def _():
        other = Work()
        async with mutex as held:
            async with held:
                with pytest.raises(RuntimeError, match="enclosing"):
                    await held.finish_async(held.hand_over_async())
            call = await other.start(held.finish_async(other()))
            with pytest.raises(RuntimeError, match="enclosing"):
                await held.finish_async(held.release_async())
            other.end.set()
            await call


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("wait", "error"), [(0, pyleasehold.Busy), (None, Deadlock)])
def test_gathered_calls_do_not_enter_a_reentrant_lock(run, wait, error, is_nested):
    lock = locks.mutex("a", reentrant=True, wait=wait)

    @run
    async def _():
        async with lock as held:
            works = [held.finish_async(enter(lock)) if is_nested else enter(lock) for _ in range(2)]
            results = await asyncio.gather(*map(held.finish_async, works), return_exceptions=True)
        assert [type(it) for it in results] == [error, error]
        assert error is not Deadlock or "await `finish_async` directly" in str(results[0])


def test_block_that_ends_before_the_first_step_of_the_work_keeps_its_lock(run):
    @run
    async def _():
        work = Work()
        async with mutex as held:
            call = asyncio.create_task(held.finish_async(work()))
            await asyncio.sleep(0)
        assert await is_held()
        work.end.set()
        assert await call == "result" and not await is_held()


def test_call_after_a_bare_acquire_releases_nothing_and_lets_the_work_release(run):
    async def work(held):
        await held.release_async()
        await after_release()

    after_release = Work()

    @run
    async def _():
        held = await mutex.acquire_async()
        await held.finish_async(asyncio.sleep(0))
        assert await is_held()
        request = await after_release.start(held.finish_async(work(held)))
        request.cancel()
        assert not await is_held() and not request.done()
        after_release.end.set()
        await outcome(request)
        assert after_release.events == ["committed"]


def test_work_reenters_and_deadlocks_as_its_caller_would(run):
    outer, inner, both = (
        locks.mutex("b", reentrant=True),
        locks.mutex("a", reentrant=True),
        locks.rw_lock("c"),
    )

    @asynccontextmanager
    async def wrapped():
        async with outer as held:
            yield held

    async def in_new_task(lock):
        return await asyncio.create_task(enter(lock))

    @run
    async def _():
        for block in (outer, wrapped()):
            async with block as held:
                for form in (under, under_plain_with, without_a_block, twice):
                    assert await form(inner, enter(outer)) == held.fencing_token
                    with pytest.raises(Deadlock):
                        await form(inner, enter(locks.mutex("b")))
        for form in (under, under_plain_with, twice):
            assert await form(inner, enter(inner))
        for form in (under, under_plain_with, under_gather, under_wait_for, twice):
            with pytest.raises(Deadlock):
                await form(both.read, enter(both.write))
        with pytest.raises(pyleasehold.Busy):
            await under(inner, in_new_task(locks.mutex("a", reentrant=True, wait=0)))


KINDS = {
    "mutex": mutex,
    "set": locks.all(["a", "b"]),
    "election": locks.election("a"),
    "once": locks.once("a", per="1day"),
    "recorded": locks.recorded("a"),
}


async def check_left_to_expire(world, *names):
    await world.advance_async(15)
    assert all([await is_held(it) for it in names])
    await world.advance_async(16)
    assert not any([await is_held(it) for it in names])


@pytest.mark.parametrize(
    ("form", "kind"), [*((it, "mutex") for it in FORMS), *((under, it) for it in KINDS if it != "mutex")]
)
def test_lock_is_left_to_expire_if_all_tasks_are_cancelled(run, lock_world, caplog, form, kind):
    @run
    async def _():
        work = Work()
        request = await work.start(form(KINDS[kind], work()))
        cancel_all_other_tasks()
        # The task keeps its exception, and so the hold.
        await asyncio.wait([request])
        assert request.cancelled() and work.events == ["rolled back"]
        await check_left_to_expire(lock_world, *("ab" if kind == "set" else "a"))
        assert (await locks.history_async("a")).last_success is None

    assert caplog.text.count(LEFT) == 1


@pytest.mark.parametrize("trouble", ["outage", "more cancellations", "failed rollback"])
def test_lock_is_left_to_expire_despite(run, lock_world, trouble):
    async def failing(work):
        try:
            await work
        finally:
            raise ConnectionError

    @run
    async def _():
        work = Work()
        request = await work.start(under(mutex, failing(work()) if trouble == "failed rollback" else work()))
        lock_world._world.unavailable(trouble == "outage")
        cancel_all_other_tasks()
        while trouble == "more cancellations" and request.cancel():
            await asyncio.sleep(0)
        await asyncio.wait([request])
        lock_world._world.unavailable(False)
        await check_left_to_expire(lock_world, "a")


@pytest.mark.parametrize("lock", [mutex, locks.all(["a", "b"])], ids=["nested", "set"])
def test_lock_is_left_to_expire_if_the_loss_of_another_cuts_the_work_off(run, lock_world, lock):
    async def request(work):
        async with locks.election("b" if lock is mutex else "c"):
            await under(lock, work)

    @run
    async def _():
        work = Work()
        task = await work.start(request(work()))
        lock_world.lose("b")
        assert isinstance(await outcome(task), LockLost) and work.events == ["rolled back"]
        await check_left_to_expire(lock_world, "a")


def test_lock_is_released_if_the_work_cancels_or_times_out_by_itself(run):
    async def times_out():
        async with asyncio.timeout(0):
            await asyncio.Future()

    async def fails_in_a_group():
        async with asyncio.TaskGroup() as group:
            group.create_task(times_out())

    async def times_out_after_that():
        with suppress(ExceptionGroup):
            await fails_in_a_group()
        await times_out()

    async def awaits_what_is_cancelled():
        future = asyncio.Future()
        future.cancel()
        await future

    @run
    async def _():
        for work in (times_out, fails_in_a_group, times_out_after_that, awaits_what_is_cancelled):
            assert isinstance(await outcome(under(mutex, work())), BaseException)
            assert not await is_held()


def test_thread_keeps_and_releases_its_lock_if_all_tasks_are_cancelled(run, lock_world):
    has_begun, may_end, has_ended = threading.Event(), threading.Event(), threading.Event()

    def work(held):
        with held:
            has_begun.set()
            may_end.wait(TIMEOUT)
        has_ended.set()

    @run
    async def _():
        held = await mutex.acquire_async()
        request = asyncio.create_task(held.finish_async(asyncio.to_thread(work, held)))
        assert await asyncio.to_thread(has_begun.wait, TIMEOUT)
        cancel_all_other_tasks()
        await lock_world.advance_async(100)
        assert await is_held() and request.cancelled()
        may_end.set()
        assert await asyncio.to_thread(has_ended.wait, TIMEOUT) and not await is_held()


def test_cancelled_run_is_not_recorded(run):
    job = locks.once("a", per="1day")

    @run
    async def _():
        work = Work()
        request = await work.start(under(job, work()))
        request.cancel()
        work.end.set()
        await outcome(request)
        assert await under(job, work()) == "result" and work.events == ["committed"] * 2
        assert isinstance(await outcome(enter(job)), pyleasehold.AlreadyRan)


def test_postponed_cancellations_count_as_abandoned_grants_without_another_warning(run, caplog, monkeypatch):
    monkeypatch.setattr(pyleasehold._block, "_next_warning", 0)

    async def request():
        async with mutex as held:
            asyncio.current_task().cancel()
            await held.finish_async(asyncio.sleep(0))

    @run
    async def _():
        async with mutex:
            requests = asyncio.gather(*(request() for _ in range(12)), return_exceptions=True)
            await settle()
        await requests
        await settle()

    [record] = caplog.records
    assert "were abandoned" in record.message


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_call_leaves_no_garbage_for_the_collector(run, is_cancelled):
    async def request(references):
        session = Work()
        references.append(weakref.ref(session))
        if is_cancelled:
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        with suppress(asyncio.CancelledError):
            await held.finish_async(asyncio.sleep(0, session))

    held = mutex.acquire()

    @run
    async def _():
        references = []
        gc.disable()
        try:
            async with held:
                await asyncio.create_task(request(references))
            await settle()
            assert references[0]() is None
        finally:
            gc.enable()


HANGS = """
    import asyncio, signal, uvloop
    signal.signal(signal.SIGINT, signal.default_int_handler)
    async def work():
        print("began")
        while not caller.cancelling():
            await asyncio.sleep(0.01)
        print("postponed")
        await asyncio.Future()
    async def request():
        global caller
        caller = asyncio.current_task()
        async with locks.all([name, name + "-other"], ttl=600) as held:
            await held.finish_async(work())
"""


@pytest.fixture(params=["redis", "sqlite"])
def url(request, redis_url, tmp_path):
    return redis_url if request.param == "redis" else f"sqlite:{tmp_path}/locks.db"


def count_holders(url, name):
    with pyleasehold.connect(url) as locks:
        return sum(len(locks.mutex(it).holders()) for it in (name, f"{name}-other"))


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_second_ctrl_c_ends_the_program_and_leaves_the_lock(start, url, name, loop):
    process = start(*program(url, name, f"{HANGS}    {loop}.run(request())"), stderr=subprocess.PIPE)
    for expected in ("began", "postponed"):
        assert line(process) == expected
        process.send_signal(signal.SIGINT)
    errors = process.communicate(timeout=TIMEOUT)[1].decode()
    assert process.returncode == -signal.SIGINT and LEFT in errors, errors
    assert count_holders(url, name) == 2


@pytest.mark.parametrize("end", ["asyncio.run", "uvloop.run", "asyncio.new_event_loop().run_until_complete"])
def test_program_that_ends_during_the_work_leaves_the_lock(start, redis_url, name, end):
    code = f"""{HANGS}
    async def main():
        task = asyncio.create_task(request())
        await asyncio.to_thread(input)
    {end}(main())
    """
    process = start(*program(redis_url, name, code), stderr=subprocess.PIPE)
    assert line(process) == "began"
    errors = process.communicate(b"\n", timeout=TIMEOUT)[1].decode()
    assert process.returncode == 0 and "Traceback" not in errors, errors
    assert count_holders(redis_url, name) == 2


def test_module_is_loaded_only_by_the_call(name):
    code = """
        print("asyncio" in sys.modules)
        import asyncio
        async def main():
            async with locks.mutex(name) as held:
                print("pyleasehold._finish" in sys.modules)
                await held.finish_async(asyncio.sleep(0))
                print("pyleasehold._finish" in sys.modules, "anyio" in sys.modules)
        asyncio.run(main())
    """
    assert printed(*program("memory:", name, code)) == ["False", "False", "True False"]
