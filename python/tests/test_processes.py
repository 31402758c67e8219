"""The GIL, signals, forks, exits and gevent, each in a process of its own."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support import TIMEOUT, eventually, line, printed, program, run, waiters

ROOT = Path(__file__).parents[2]


@pytest.fixture(params=["redis", "sqlite"])
def url(request, redis_url, tmp_path):
    return redis_url if request.param == "redis" else f"sqlite:{tmp_path}/locks.db"


def test_lock_is_renewed_while_python_keeps_the_gil(redis_url, name):
    # A waiting task, a watch for the loss and debug events all give the keeper's thread something to report.
    code = """
        import asyncio, ctypes
        async def main():
            async with locks.mutex(name, ttl=2) as held:
                waiter = asyncio.create_task(locks.mutex(name, wait=1).acquire_async())
                await locks.mutex(name).holders_async()
                ctypes.PyDLL(None).sleep(5)  # keeps the GIL
                print(held.status != "lost", len(locks.mutex(name).holders()))
                await asyncio.gather(waiter, return_exceptions=True)
        asyncio.run(main())
    """
    before = "import logging; logging.basicConfig(level='DEBUG', filename='/dev/null')"
    assert printed(*program(redis_url, name, code, before)) == ["True 1"]


@pytest.mark.parametrize("wait", ["mutex.acquire()", "import asyncio; asyncio.run(mutex.acquire_async())"])
def test_ctrl_c_ends_a_wait_and_leaves_the_queue(locks, redis_url, name, start, wait):
    with locks.mutex(name):
        waiter = start(
            *program(redis_url, name, f"mutex = locks.mutex(name); {wait}"), stderr=subprocess.PIPE
        )
        eventually(lambda: waiters(redis_url, name))
        waiter.send_signal(signal.SIGINT)
        assert waiter.communicate(timeout=TIMEOUT)[1].endswith(b"KeyboardInterrupt\n")
        assert waiters(redis_url, name) == 0


def test_exit_releases_and_sigterm_without_a_handler_does_not(locks, redis_url, name, start):
    holding = program(
        redis_url, name, "held = locks.mutex(name, ttl=3600).acquire(); print('held'); sys.stdin.read()"
    )
    for is_terminated in (False, True):
        holder = start(*holding)
        assert line(holder) == "held"
        if is_terminated:
            holder.terminate()
        holder.communicate(timeout=TIMEOUT)
        assert len(locks.mutex(name).holders()) == is_terminated


def test_interpreter_shuts_down_while_threads_wait_for_the_gil(locks, redis_url, name):
    code = """
        import ctypes, threading, time
        def spin(number):
            with locks.mutex(f"{name}-kept-{number}", ttl=3600):
                ready.wait()
                while True:
                    with locks.mutex(name, ttl=1): pass
        class Slow:
            def __del__(self, sleep=time.sleep): sleep(0.2)  # lets them try during finalization
        ready, slow = threading.Barrier(5), Slow()
        for number in range(4):
            threading.Thread(target=spin, args=[number], daemon=True).start()
        ready.wait()
        ctypes.PyDLL(None).usleep(100_000)
    """
    before = "import logging; logging.basicConfig(level='DEBUG', filename='/dev/null')"
    assert printed(*program(redis_url, name, code, before)) == []
    assert locks.mutex(f"{name}-kept-0").holders(), "a thread that may still work keeps its lock"


@pytest.mark.parametrize("use", ["job()", "asyncio.run(task())", "wait()"])
def test_daemon_thread_can_be_in_any_function_at_exit(name: str, use: str) -> None:
    """Leaves a thread at each call of Python code. One with Rust beneath it would abort the process."""
    code = f"""
        import asyncio, contextlib, itertools, queue, threading, time
        numbers, stopped, held = itertools.count(), queue.SimpleQueue(), locks.mutex(name).acquire()
        def job():
            with locks.once(str(next(numbers)), per=60): pass
        async def task():
            async with locks.mutex(str(next(numbers))): pass
        def wait():
            held.wait_lost(0.1)
        seen = set()
        def stop(frame, event, _):
            if event == "call" and frame.f_code not in seen and (
                frame.f_globals["__name__"].startswith("pyleasehold") or frame.f_code.co_name in ("remove", "main_thread")
            ):
                seen.add(frame.f_code)
                stopped.put(True)
                while True: time.sleep(0.05)
        def work():
            sys.setprofile(stop)
            {use}
            stopped.put(False)
        {use}
        while threading.Thread(target=work, daemon=True).start() or stopped.get(): pass
        class Slow:
            def __del__(self, sleep=time.sleep): sleep(0.2)  # the threads wake up during the shutdown
        sys.modules["slow"] = Slow()
        print(len(seen) > 2)
    """
    assert printed(*program("memory:", name, code)) == ["True"]


def test_forked_child_has_its_own_locks_and_leaves_its_parents_alone(url, name):
    code = """
        import asyncio
        mutex = locks.mutex(name)
        async def other():
            async with locks.mutex(name + "-other", wait=0): return "took another"
        asyncio.run(other())
        with mutex as held:
            child = os.fork()
            if not child:
                print(held.status, mutex.try_acquire(), asyncio.run(other()))
                sys.exit()  # through `__exit__` and `atexit`
            print(os.waitpid(child, 0)[1], held.status, mutex.holders()[0].pid == os.getpid())
        print(mutex.holders())
    """
    before = "import warnings; warnings.simplefilter('ignore', DeprecationWarning)"
    assert printed(*program(url, name, code, before)) == ["lost None took another", "0 held True", "[]"]


def test_child_on_sqlite_still_excludes_others_after_its_parent_exits(tmp_path, name, start):
    url = f"sqlite:{tmp_path}/locks.db"
    code = """
        locks.mutex(name).acquire().release()
        connected, tell = os.pipe()
        if os.fork():
            os.read(connected, 1)
            sys.exit()
        locks.mutex(name).acquire().release()
        os.write(tell, b"x")
        input()
        with locks.mutex(name):
            print("held")
            input()
    """
    parent = start(*program(url, name, code))
    assert parent.wait(TIMEOUT) == 0
    # The last to close a database removes its log.
    attempt = program(url, name, "print(len(locks.mutex(name).holders()))")
    assert printed(*attempt) == ["0"]
    parent.stdin.write(b"\n")
    assert line(parent) == "held"
    assert printed(*attempt) == ["1"]


def test_workers_of_a_fork_pool_exclude_each_other_and_release_at_exit(url, name, tmp_path):
    code = f"""
        import multiprocessing, pathlib
        counter = pathlib.Path({str(tmp_path / "counter")!r})
        counter.write_text("0")
        @locks.mutex(name)
        def add(_):
            counter.write_text(str(int(counter.read_text()) + 1))
        def forget():
            global kept
            kept = locks.mutex(name, ttl=3600).acquire()
        add(None)
        context = multiprocessing.get_context("fork")
        with context.Pool(3) as pool:
            pool.map(add, range(30), 1)
        child = context.Process(target=forget)
        child.start()
        child.join()
        print(counter.read_text(), locks.mutex(name).holders())
    """
    before = "import warnings; warnings.simplefilter('ignore', DeprecationWarning)"
    assert printed(*program(url, name, code, before)) == ["31 []"]


def test_exiting_child_keeps_a_lock_that_it_passed_to_a_thread(redis_url, name):
    code = """
        import multiprocessing, threading
        def work(held):
            threading.main_thread().join()  # after the finalizers
            print(held.status)
        def hand_over():
            threading.Thread(target=work, args=[kept := locks.mutex(name).acquire()]).start()
            globals()["kept"] = kept
        multiprocessing.get_context("fork").Process(target=hand_over).start()
    """
    assert printed(*program(redis_url, name, code)) == ["held"]


@pytest.mark.long
def test_forks_at_any_moment_of_a_busy_parent(url, name):
    code = """
        import threading
        def spin():
            while True:
                with locks.mutex(name + "-busy"): pass
        threading.Thread(target=spin, daemon=True).start()
        for _ in range(30):
            if not (child := os.fork()):
                with locks.mutex(name, wait=30): pass
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
    """
    before = "import warnings; warnings.simplefilter('ignore', DeprecationWarning)"
    assert printed(*program(url, name, code, before)) == []


@pytest.mark.long
def test_forks_during_the_first_lock_of_a_process(redis_url, name):
    code = """
        import signal, threading, time
        work = locks.mutex(name + "{key}")(lambda key: None)
        for number in range(200):
            if not os.fork():
                threading.Thread(target=work, args=[number], daemon=True).start()
                time.sleep(number % 40 / 10_000)  # varies the moment
                if not os.fork():
                    signal.alarm(30)
                    work(f"child-{number}")
                    os._exit(0)
                os._exit(os.wait()[1] != 0)
            assert os.wait()[1] == 0
    """
    before = "import warnings; warnings.simplefilter('ignore', DeprecationWarning)"
    assert printed(*program(redis_url, name, code, before)) == []


def test_waiting_greenlet_of_gevent_blocks_no_other(redis_url, name):
    code = """
        import gevent
        mutex, tokens = locks.mutex(name), []
        def work():
            with mutex as held:
                gevent.sleep(0.01)
                tokens.append(held.fencing_token)
        with mutex:
            gevent.spawn(gevent.with_timeout, 0.1, work, timeout_value=None).get()
            workers = [gevent.spawn(work) for _ in range(5)]
            gevent.sleep(0)
        gevent.joinall(workers, raise_error=True)
        print(len(tokens), tokens == sorted(tokens))
    """
    assert printed(*program(redis_url, name, code, "from gevent import monkey; monkey.patch_all()")) == [
        "5 True"
    ]


def test_tests_in_the_manual_pass(tmp_path):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/reference/python.md").read_text(), re.DOTALL)
    file = tmp_path / "test_manual.py"
    file.write_text("\n".join(blocks).replace('"sqlite:"', '"memory:"'))
    assert "3 passed" in printed(sys.executable, "-m", "pytest", "-p", "pyleasehold.pytest_plugin", file)[-1]


def test_no_page_installs_a_package_by_name():
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    targets = [found for page in pages for found in re.findall(r"pip install\s+(\S+)", page.read_text())]
    assert targets and all(target.startswith(("./", '"git+')) for target in targets), targets


@pytest.mark.parametrize("callback", ["credentials", "handler"])
def test_callback_that_still_runs_does_not_abort_the_exit(redis_url, name, callback):
    code = f"""
        import asyncio, logging, threading, time
        began = threading.Event()
        def poll(_):
            began.set()
            while True: time.sleep(0.001)
        class Slow:
            def __del__(self, sleep=time.sleep): sleep(0.2)  # lets it wake during finalization
        sys.modules["slow"] = Slow()
        logging.getLogger("pyleasehold").addFilter(poll)
        async def main():
            store = pyleasehold.connect({redis_url!r}, credentials=poll) if {callback == "credentials"} else locks
            global kept
            kept = asyncio.create_task(store.mutex(name, max_hold=1).acquire_async())
            await asyncio.to_thread(began.wait)
        asyncio.run(main())
    """
    assert printed(*program(redis_url, name, code)) == []


def test_fork_without_hooks_names_the_option_of_uwsgi(tmp_path, name):
    code = """
        import ctypes
        locks.mutex(name).acquire().release()
        if not ctypes.PyDLL(None).fork():
            try: locks.mutex(name).acquire()
            except pyleasehold.Rejected as error: print(error)
            os._exit(0)
        os.wait()
    """
    [error] = printed(*program(f"sqlite:{tmp_path}/locks.db", name, code))
    assert "--lazy-apps" in error and "::" not in error


def test_cancelled_work_is_warned_of_once_unless_a_leader_resigns(name):
    code = """
        import asyncio
        async def work():
            asyncio.current_task().cancel()
            await asyncio.Event().wait()
        async def main():
            for lock in [locks.election("leader"), *(locks.mutex(f"order:{it}") for it in range(50))]:
                await asyncio.wait([asyncio.create_task(lock(work)())])
        asyncio.run(main())
    """
    [warning] = run(*program("memory:", name, code)).stderr.splitlines()
    assert "work under the lock order:0 was cancelled" in warning
