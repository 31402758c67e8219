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
        import resource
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
