"""The blocking API, its arguments, and its errors."""

import json
import logging
import math
import os
import pickle
import socket
import sys
import sysconfig
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from types import SimpleNamespace

import pyleasehold
import pytest
from pyleasehold import Busy, InvalidArgument, LockLost
from support import TIMEOUT, command, eventually, line, printed, program, run, waiters


def test_tokens_grow_and_holders_are_shown(locks, name):
    mutex = locks.mutex(name, ttl=timedelta(minutes=1), label="monthly")
    with mutex as first:
        first.check()
        assert (first.name, first.status) == (name, "held") and 0 < first.remaining <= 60
        assert mutex.try_acquire() is None
        [holder] = mutex.holders()
        assert (holder.label, holder.fencing_token, holder.host) == (
            "monthly",
            first.fencing_token,
            socket.gethostname(),
        )
    assert first.status == "released" and mutex.holders() == []
    with pytest.raises(LockLost, match="released"):
        first.check()
    second = mutex.try_acquire()
    assert second.fencing_token > first.fencing_token
    second.release()
    second.release()


@pytest.mark.parametrize("wait", [0, 0.5])
def test_with_whose_wait_ends_does_not_run_its_body(locks, name, wait):
    with locks.mutex(name), pytest.raises(Busy, match=name), locks.mutex(name, wait=wait):
        pytest.fail("the body ran")


def test_semaphore_and_read_write_lock(locks, name):
    with locks.semaphore(name, 3, count=2), locks.semaphore(name, 3):
        assert locks.semaphore(name, 3).try_acquire() is None
    prices = locks.rw_lock(name)
    with prices.read, prices.read:
        assert prices.write.try_acquire() is None
        assert [holder.mode for holder in prices.read.holders()] == ["shared", "shared"]
    with prices.write:
        assert prices.read.try_acquire() is None


def test_loss_is_reported_and_does_not_hide_the_error_of_the_body(locks, server, name, caplog):
    with pytest.raises(LockLost, match=name), locks.mutex(name) as held:
        assert not held.wait_lost(0)
        server.delete(name)
        assert held.wait_lost(TIMEOUT) and held.status == "lost"
        with pytest.raises(LockLost):
            held.check()
    eventually(lambda: f"lock lost lock={name}" in caplog.text)
    assert ("pyleasehold", logging.WARNING) in [record[:2] for record in caplog.record_tuples]
    with pytest.raises(LockLost), locks.mutex(name):
        server.delete(name)
    with pytest.raises(KeyError), locks.mutex(name):
        server.delete(name)
        raise KeyError


def test_release_ends_the_wait_for_a_loss(locks, name):
    held = locks.mutex(name, ttl=3600).acquire()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(held.wait_lost, TIMEOUT)
        held.release()
        assert waiting.result(TIMEOUT / 2) is False


@pytest.mark.parametrize("stacked", [False, True])
def test_thread_that_lost_a_shared_mutex_does_not_release_the_next_hold(locks, server, name, stacked):
    mutex, entered, finished = locks.mutex(name), threading.Event(), threading.Event()

    def work(body):
        with ExitStack() as stack, nullcontext(stack.enter_context(mutex)) if stacked else mutex as held:
            body(held)

    def successor(held):
        entered.set()
        assert finished.wait(TIMEOUT)
        assert [holder.fencing_token for holder in mutex.holders()] == [held.fencing_token]

    def loser(held):
        server.delete(name)
        later.append(pool.submit(work, successor))
        assert entered.wait(TIMEOUT)

    later = []
    with ThreadPoolExecutor() as pool:
        with pytest.raises(LockLost):
            work(loser)
        finished.set()
        later[0].result(TIMEOUT)


def test_generators_release_their_own_holds_in_any_order_and_thread(locks, name):
    permits = locks.semaphore(name, 2)

    def holding():
        with permits as held:
            yield held

    one, other = holding(), holding()
    first, second = next(one), next(other)
    with ThreadPoolExecutor() as pool:
        pool.submit(one.close).result(TIMEOUT)
    assert (first.status, second.status) == ("released", "held")
    other.close()


def test_exit_stacks_release_their_own_holds(locks, name):
    permits = locks.semaphore(name, 2)
    with ExitStack() as one, ExitStack() as other:
        first, second = one.enter_context(permits), other.enter_context(permits)
        one.close()
        assert (first.status, second.status) == ("released", "held")


@pytest.mark.filterwarnings("ignore:the lock .* is no longer renewed")
def test_forgotten_hold_is_neither_released_nor_renewed(locks, name, caplog):
    def forget(lock):
        _held = lock.acquire()

    forget(locks.mutex(name))
    eventually(lambda: "garbage-collected" in caplog.text)
    assert locks.mutex(name).try_acquire() is None
    forget(locks.mutex(f"{name}-short", ttl=0.5))
    locks.mutex(f"{name}-short", wait=TIMEOUT).acquire().release()


@pytest.mark.filterwarnings("ignore:the lock .* is no longer renewed")
def test_dropped_hold_that_was_tested_stays_held_within_its_limits(lock_world, caplog):
    locks = pyleasehold.connect("memory:")
    for name, options in {"kept": {}, "limited": {"max_hold": 100}, "unrenewed": {"renew": False}}.items():
        assert locks.mutex(name, **options).try_acquire()
    eventually(lambda: "stays held until this process exits" in caplog.text)
    lock_world.advance(90)
    assert [bool(locks.mutex(name).holders()) for name in ("kept", "limited", "unrenewed")] == [
        True,
        True,
        False,
    ]
    lock_world.advance(600)
    assert [bool(locks.mutex(name).holders()) for name in ("kept", "limited")] == [True, False]


def test_decorator_fills_its_template(locks, name):
    @locks.mutex(name + ":{{{user.id}}}:{kind}")
    def bill(user, kind="monthly"):
        """Bills."""
        return pyleasehold.current().name

    assert bill(SimpleNamespace(id=7)) == name + ":{7}:monthly"
    assert bill(kind="final", user=SimpleNamespace(id=8)) == name + ":{8}:final"
    assert (bill.__name__, bill.__doc__) == ("bill", "Bills.")
    with pytest.raises(TypeError, match="address"):
        bill(SimpleNamespace(id=object()))
    with pytest.raises(TypeError, match="order"):
        bill(SimpleNamespace(id={"a", "b"}))
    with pytest.raises(LookupError):
        pyleasehold.current()


def test_skipping_hides_only_its_own_busy_lock(locks, name):
    @locks.mutex(name + "{key}").skip_if_busy
    def job(key, inner=lambda: "ran"):
        return inner()

    with locks.mutex(name + "a"):
        assert (job("a"), job("b")) == (None, "ran")
        with pytest.raises(Busy):
            job("b", locks.mutex(name + "a", wait=0).acquire)


def test_decorator_refuses_what_it_cannot_protect(locks):
    def generator():
        yield

    async def coroutine():
        pass

    for function in (generator, contextmanager(generator), None, int):
        with pytest.raises(TypeError):
            locks.mutex("x")(function)
    with pytest.raises(TypeError, match="coroutine"):
        locks.mutex("x")(lambda: coroutine())()
    with pytest.raises(TypeError, match="generator"):
        locks.mutex("x")(lambda: generator())()
    for template in ("{missing}", "{}", "{0}", "{"):
        with pytest.raises(InvalidArgument):
            locks.mutex(template)(lambda user: None)


def test_election_campaigns_again_after_a_loss(locks, server, name):
    election, terms = locks.election(name, label="10.0.0.7"), []

    def work(term):
        terms.append(term.fencing_token)
        assert election.is_leader and election.leader().label == "10.0.0.7"
        if len(terms) == 1:
            server.delete(name)
        return len(terms)

    def lose_another(term):
        raise LockLost("another lock")

    assert election.run(work) == 2 and terms[0] < terms[1]
    assert not election.is_leader and election.leader() is None
    with pytest.raises(LockLost, match="another"):
        election.run(lose_another)


def test_owner_that_waits_for_itself_gets_deadlock(locks, name):
    prices = locks.rw_lock(name, owner="request-17", wait=TIMEOUT)
    with prices.read, pytest.raises(pyleasehold.Deadlock):
        prices.write.acquire()


def test_python_the_command_and_redis_py_exclude_each_other(locks, server, redis_url, name, start):
    mutex, theirs = locks.mutex(name, wait=TIMEOUT), server.lock(name, timeout=TIMEOUT)
    attempt = command(redis_url, "run", "-n", name, "--", "echo", "ran")
    with mutex:
        assert not theirs.acquire(blocking=False) and run(*attempt).stdout == ""
    with theirs:
        assert mutex.try_acquire() is None and run(*attempt).stdout == ""
        assert mutex.holders()[0].fencing_token is None
    job = start(*command(redis_url, "run", name, "--", "sh", "-c", "echo $LEASEHOLD_TOKEN; cat"))
    token = int(line(job))
    assert mutex.try_acquire() is None and not theirs.acquire(blocking=False)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(mutex.acquire)
        eventually(lambda: waiters(redis_url, name))
        job.stdin.close()
        held = waiting.result()
    assert held.fencing_token > token
    held.release()


ODD = [
    None,
    True,
    -1,
    0,
    1e-12,
    2**32,
    2**64,
    10**400,
    1e18,
    1e300,
    math.inf,
    math.nan,
    "",
    "1",
    "\0",
    "\ud800",
]
ODD += ["x" * 5000, "18446744073709551615s 1000ms", b"\xff", [], object(), timedelta.max, timedelta.min]


@pytest.mark.parametrize(
    ("kind", "good", "keys"),
    [
        ("mutex", {}, "name ttl wait max_hold label owner renew reentrant"),
        ("semaphore", {"permits": 2}, "permits count"),
        ("election", {}, "name ttl wait max_hold"),
        ("once", {"per": "1day"}, "name per time_zone period_start slot retry_failed"),
    ],
)
def test_odd_arguments_work_or_raise_type_or_value_errors(kind, good, keys):
    locks = pyleasehold.connect("memory:")
    for key in keys.split():
        for number, value in enumerate(ODD):
            try:
                with getattr(locks, kind)(**{"name": f"{key}{number}", **good, key: value}):
                    pass
            except TypeError, ValueError:
                pass
            except LockLost:
                assert key == "max_hold"


def test_wrong_arguments_are_named(locks):
    for error, text, call in [
        (TypeError, "url must be a str", lambda: pyleasehold.connect(None)),
        (ValueError, "mysql", lambda: pyleasehold.connect("mysql://localhost")),
        (TypeError, "name must be a str or bytes", lambda: locks.mutex(17)),
        (ValueError, "empty", lambda: locks.mutex("")),
        (TypeError, "ttl must be a number of seconds", lambda: locks.mutex("x", ttl="30")),
        (TypeError, "wait must be", lambda: locks.mutex("x", wait=True)),
        (ValueError, "wait must be zero or more", lambda: locks.mutex("x", wait=-1)),
        (ValueError, "count must be from 1 to 2", lambda: locks.semaphore("x", 2, count=3)),
        (ValueError, "per must be a period", lambda: locks.once("x", per="often")),
        (ValueError, "unknown time zone", lambda: locks.once("x", per="1day", time_zone="Berlin")),
    ]:
        with pytest.raises(error, match=text):
            call()


def test_unreachable_store_is_a_connection_error_without_the_password():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        locks = pyleasehold.connect(f"redis://:hunter2@127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(ConnectionError) as raised:
            locks.mutex("x").acquire()
    assert "hunter2" not in f"{raised.value!r} {locks!r} {locks.mutex('x')!r}"
    assert type(pickle.loads(pickle.dumps(raised.value))) is pyleasehold.Unavailable


def test_importing_and_connecting_load_no_slow_module_and_start_no_thread():
    code = (
        "import os, sys, pyleasehold; pyleasehold.connect('redis://127.0.0.1:1').mutex('x');"
        "print(len(os.listdir('/proc/self/task')), {'asyncio', 'inspect', 'logging', 'typing'} & set(sys.modules))"
    )
    assert printed(sys.executable, "-S", "-c", code) == ["1 set()"]


def test_data_under_the_name_of_a_lock_is_shown_only_by_inspection(locks, server, name, caplog):
    caplog.set_level(logging.DEBUG)
    server.set(name, "private-words", ex=3600)
    with pytest.raises(Busy, match="prefix") as raised, locks.mutex(name, wait=0.3):
        pass
    assert "private" not in f"{raised.value} {caplog.text}"
    assert "private-words" in str(locks.mutex(name).holders()[0])


def test_first_callers_of_a_client_share_one_connection() -> None:
    """With two connections, `memory:` has two holders. They can race only on a free-threaded build."""
    threads = 4
    together = threading.Barrier(threads, timeout=TIMEOUT)

    def first_call(mutex: pyleasehold.Lock) -> pyleasehold.Held | None:
        together.wait()
        return mutex.try_acquire()

    with ThreadPoolExecutor(threads) as pool:
        for _ in range(100 if sysconfig.get_config_var("Py_GIL_DISABLED") else 1):
            mutex = pyleasehold.connect("memory:").mutex("first")
            holds = [held for held in pool.map(first_call, [mutex] * threads, timeout=TIMEOUT) if held]
            for held in holds:
                held.release()
            assert len(holds) == 1


@pytest.mark.parametrize("store", ["memory", "redis"])
def test_threads_that_share_a_client_keep_a_counter_exact(redis_url: str, name: str, store: str) -> None:
    """In a new process, because any other extension module could turn the GIL on."""
    code = """
        import asyncio, contextlib, gc, sysconfig, threading, time
        from concurrent.futures import ThreadPoolExecutor

        is_free = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
        rounds = 30 if is_free else 5
        mutex, nested = locks.mutex(name), locks.mutex(name, reentrant=True)
        tokens, counter = [], 0

        def count(held):
            global counter
            seen = counter
            time.sleep(0.00001)  # lets other threads run
            tokens.append(held.fencing_tokens[name])
            counter = seen + 1

        def in_with():
            with mutex as held:
                count(held)

        def in_nested_with():
            with nested, nested as held:
                count(held)

        def in_stack():
            with contextlib.ExitStack() as stack:
                count(stack.enter_context(mutex))

        def by_hand():
            held = mutex.acquire()
            count(held)
            held.release()

        def in_set():
            with locks.all([name, name + "-b"]) as held:
                count(held)

        @locks.mutex("{key}")
        def decorated(key=name):
            count(pyleasehold.current())

        async def in_task():
            async with mutex as held:
                count(held)

        def in_loop():
            asyncio.run(in_task())

        ways = [in_with, in_nested_with, in_stack, by_hand, in_set, decorated, in_loop] * 2
        together = threading.Barrier(len(ways))

        def work(way):
            together.wait()
            # Threads that don't wait for each other meet in the package's own state.
            own = locks.mutex(f"{name}-{threading.get_ident()}")
            for _ in range(rounds):
                with own:
                    way()
            gc.collect(0)

        with ThreadPoolExecutor(len(ways)) as pool:
            list(pool.map(work, ways))
        assert not (is_free and sys._is_gil_enabled()), "the GIL is on"
        assert counter == rounds * len(ways), counter
        assert tokens == sorted(set(tokens))
        print("exact")
    """
    assert printed(*program(redis_url if store == "redis" else "memory:", name, code)) == ["exact"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("app/bill.py", "bill.py"),
        ("-m app.bill", "app.bill"),
        ("-m app", "app"),
        ("-m eager.main", "eager.main"),
        ("app", "app"),
        ("-c __import__('app.bill')", os.path.basename(sys.executable)),
    ],
)
def test_holder_is_shown_with_its_program(redis_url, name, tmp_path, monkeypatch, arguments, expected):
    show = command(redis_url, "show", "--json", name)
    code = f"import pyleasehold, subprocess, sys\ndel sys.argv[0]\nwith pyleasehold.connect({redis_url!r}).mutex({name!r}): subprocess.run({show!r})"
    files = {"app/bill.py": code, "app/__main__.py": code, "eager/__init__.py": code, "eager/main.py": ""}
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(text)
    monkeypatch.setenv("PYTHONPATH", os.path.dirname(pyleasehold.__path__[0]))
    monkeypatch.chdir(tmp_path)
    [shown] = printed(sys.executable, *arguments.split(), "--password=secret")
    assert json.loads(shown)["holder"]["command"] == expected and "secret" not in shown
