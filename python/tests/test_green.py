"""gevent and eventlet, each in a process of its own."""

import pytest
from redis import Redis
from support import TIMEOUT, printed, program

PATCHES = {
    "gevent": "import gevent as green, gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet as green; green.monkey_patch()",
}


@pytest.fixture(params=PATCHES)
def patch(request: pytest.FixtureRequest) -> str:
    return "import warnings; warnings.simplefilter('ignore'); " + PATCHES[request.param]


@pytest.mark.parametrize("forks", [False, True])
def test_handlers_and_credentials_run_on_the_hub(
    server: Redis, redis_url: str, name: str, patch: str, forks: bool
) -> None:
    server.execute_command("ACL", "SETUSER", name, "on", ">secret", "~*", "&*", "+@all")
    code = f"""
        import logging, threading
        if {forks}:
            with locks.mutex(name): pass
            if os.fork(): sys.exit(os.wait()[1])
        threads, logged = set(), threading.Event()
        def credentials(_):
            green.sleep(0)
            threads.add(os.readlink("/proc/thread-self"))
            return name, "secret"
        class Handler(logging.Handler):
            def emit(self, record):
                threads.add(os.readlink("/proc/thread-self"))
                logged.set()
        logging.getLogger("pyleasehold").addHandler(Handler())
        held = pyleasehold.connect({redis_url!r}, credentials=credentials).mutex(name, max_hold=1).acquire()
        print(logged.wait({TIMEOUT / 2}), threads == {{os.readlink("/proc/thread-self")}})
    """
    assert printed(*program(redis_url, name, code, patch)) == ["True True"]


def test_600_waiters_share_one_descriptor(redis_url: str, name: str, patch: str) -> None:
    code = """
        import logging, resource
        logging.disable(logging.WARNING)  # of long waits, on a slow machine
        resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
        lock = locks.mutex(name)
        with lock:
            workers = [green.spawn(lock(lambda: pyleasehold.current().fencing_token)) for _ in range(600)]
            green.sleep(0)
        print(len({it.get() if hasattr(it, "get") else it.wait() for it in workers}))
    """
    assert printed(*program(redis_url, name, code, patch)) == ["600"]


def test_gevent_runs_for_as_long_as_somebody_waits(redis_url: str, name: str) -> None:
    code = """
        green.spawn(locks.mutex(name)(print), "worked")
        print(green.wait())
    """
    assert printed(*program(redis_url, name, code, PATCHES["gevent"])) == ["worked", "True"]


def test_errands_of_a_pool_thread_run_on_the_main_hub(name: str, patch: str) -> None:
    code = f"""
        import logging, threading
        threads, logged = set(), threading.Event()
        class Handler(logging.Handler):
            def emit(self, record):
                threads.add(os.readlink("/proc/thread-self"))
                logged.set()
        logging.getLogger("pyleasehold").addHandler(Handler())
        def lose():
            held = locks.mutex(name, max_hold=1).acquire()
            green.sleep(0)
            held.wait_lost()
        if green.__name__ == "gevent": green.get_hub().threadpool.apply(lose)
        else: __import__("eventlet.tpool").tpool.execute(lose)
        print(logged.wait({TIMEOUT / 6}), threads == {{os.readlink("/proc/thread-self")}})
    """
    assert printed(*program("memory:", name, code, patch)) == ["True True"]


@pytest.mark.parametrize("has_hub", [False, True])
def test_real_threads_log_in_and_leave_no_descriptors(
    server: Redis, redis_url: str, name: str, patch: str, has_hub: bool
) -> None:
    server.execute_command("ACL", "SETUSER", name, "on", ">secret", "~*", "&*", "+@all")
    code = f"""
        import gc, threading
        gc.disable()
        lock = pyleasehold.connect({redis_url!r}, credentials=lambda _: (name, "secret")).mutex(name)
        def work():
            if {has_hub}: green.sleep(0.001)
        def left_by(work):
            before = len(os.listdir("/proc/self/fd"))
            for _ in range(30):
                thread = threading.Thread(target=lambda: [work(), work()])
                thread.start()
                thread.join()
            return len(os.listdir("/proc/self/fd")) - before
        print(left_by(lock(work)) - left_by(work))
    """
    [left] = printed(*program(redis_url, name, code, patch.removesuffix(")") + "thread=False)"))
    assert int(left) < 30
