"""`max_queue`, the warning about abandoned grants, and the recipe for hot locks."""

import asyncio
import pickle
import re
import runpy
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyleasehold
import pytest
from pyleasehold.testing import World
from support import TIMEOUT, eventually, printed, program, run, waiters

KINDS = {
    "mutex": lambda locks, name, **options: locks.mutex(name, **options),
    "all": lambda locks, name, **options: locks.all([name, name + "2"], **options),
    "semaphore": lambda locks, name, **options: locks.semaphore(name, 2, **options),
    "read": lambda locks, name, **options: locks.rw_lock(name, **options).read,
    "write": lambda locks, name, **options: locks.rw_lock(name, **options).write,
    "election": lambda locks, name, **options: locks.election(name, **options),
    "once": lambda locks, name, **options: locks.once(name, per="1day", **options),
    "recorded": lambda locks, name, **options: locks.recorded(name, **options),
}


@pytest.mark.parametrize("kind", KINDS)
def test_full_queue_is_a_kind_of_busy(locks, name, kind):
    lock = KINDS[kind](locks, name, wait=TIMEOUT, max_queue=0)

    async def enter():
        async with lock:
            pass

    with locks.mutex(name):
        with pytest.raises(pyleasehold.QueueFull, match="queue is full"), lock:
            pass
        with pytest.raises(pyleasehold.QueueFull):
            asyncio.run(enter())
        with pytest.raises(pyleasehold.Busy) as caught:
            pickle.loads(pickle.dumps(lock))(lambda: None)()
    assert repr(caught.type) == "<class 'pyleasehold.QueueFull'>"
    asyncio.run(enter())


def test_max_queue_does_not_make_skip_if_busy_wait(locks, name):
    work = locks.mutex(name, max_queue=1).skip_if_busy(lambda: "done")
    with ThreadPoolExecutor(1) as pool, locks.mutex(name):
        assert pool.submit(work).result(TIMEOUT) is None


@pytest.mark.parametrize("wait", [None, TIMEOUT])
def test_full_queue_skips_only_the_slot_that_is_running(locks, redis_url, name, wait):
    job = locks.once(name, per="1day", slot="{key}", wait=wait, max_queue=0).skip_if_busy(lambda key: key)
    with ThreadPoolExecutor(1) as pool:
        with locks.once(name, per="1day", slot="a"):
            assert pool.submit(job, "a").result(TIMEOUT) is None
            other = pool.submit(job, "b")
            eventually(lambda: other.done() or waiters(redis_url, name) == 1)
        assert other.result(TIMEOUT) == "b"


def test_skip_if_busy_with_a_wait_queues_while_there_is_room(locks, redis_url, name):
    work = locks.mutex(name, wait=TIMEOUT, max_queue=1).skip_if_busy(lambda: "done")
    with ThreadPoolExecutor(2) as pool:
        with locks.mutex(name):
            first = pool.submit(work)
            eventually(lambda: waiters(redis_url, name) == 1)
            assert pool.submit(work).result(TIMEOUT) is None
        assert first.result(TIMEOUT) == "done"


def test_bad_limit_is_rejected(locks, name):
    for bad in (-1, 2**32):
        with pytest.raises(pyleasehold.InvalidArgument, match="max_queue must be from 0 to"):
            locks.mutex(name, max_queue=bad)
    for bad in (True, 1.5, "3"):
        with pytest.raises(TypeError, match="max_queue must be an int"):
            locks.mutex(name, max_queue=bad)


@pytest.mark.parametrize(
    ("query", "limit", "warnings"), [("?line=no", 1, 1), ("?line=no", None, 0), ("", 1, 0)]
)
def test_store_without_a_queue_warns_once(redis_url, name, query, limit, warnings):
    code = f"for end in 'abc': locks.mutex(name + end, max_queue={limit}).acquire().release()"
    done = run(*program(redis_url + query, name, code))
    assert (done.returncode, done.stderr.count("max_queue has no effect")) == (0, warnings), done


@pytest.mark.parametrize(("kind", "warnings"), [("mutex", 1), ("election", 0)])
def test_work_that_is_cancelled_after_its_wait_warns(name, kind, warnings):
    code = f"""
        import asyncio
        async def work():
            async with locks.{kind}(name):
                asyncio.current_task().cancel()
                await asyncio.Event().wait()
        async def main():
            async with locks.mutex(name):
                all = asyncio.gather(*(work() for _ in range(12)), return_exceptions=True)
                await asyncio.sleep(0)
            await all
        asyncio.run(main())
    """
    done = run(*program("memory:", name, code))
    assert (done.returncode, done.stderr.count("were abandoned")) == (0, warnings), done


def test_recipe_of_the_guide_sheds_load(locks, tmp_path):
    page = (Path(__file__).parents[2] / "docs/guides/hot-locks.md").read_text()
    [code] = [it for it in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "def redeem" in it]
    (tmp_path / "recipe.py").write_text(code)
    scope = runpy.run_path(tmp_path / "recipe.py", {"locks": locks, "pyleasehold": pyleasehold})
    with World() as world:
        assert asyncio.run(scope["redeem"](lambda: asyncio.sleep(0))) == 200
        with world.busy("lock:coupon:spring"):
            assert asyncio.run(scope["redeem"](pytest.fail)) == 429


HELD_BACK = """
    import threading, time
    mutex, is_held_back, counter, tokens = locks.mutex(name, wait=0.1), threading.Event(), [0], []

    def count():
        while True:
            try:
                with mutex as held:
                    seen = counter[0]
                    time.sleep(0.001)
                    counter[0] = seen + 1
                    return tokens.append(held.fencing_token)
            except (pyleasehold.Busy, pyleasehold.OutcomeUnknown) as error:
                if "held back" in str(error):
                    is_held_back.set()

    workers = [threading.Thread(target=count) for _ in range(24)]
    with locks.mutex(name):
        for worker in workers:
            worker.start()
        # Behind a slow holder, callers are held back only if the store stalls too.
        while not is_held_back.wait(0.6):
            server.client_pause(300)
        if "gevent" not in sys.modules:
            tried = os.pipe()
            if (child := os.fork()) == 0:
                # The parent's held-back callers neither block the child nor lose their claims to it.
                try:
                    locks.mutex(name, wait=0.5).acquire()
                except (pyleasehold.Busy, pyleasehold.OutcomeUnknown) as error:
                    assert "held back" not in str(error)
                finally:
                    os.write(tried[1], b".")
                with locks.mutex(name, wait=30):
                    sys.exit()
            os.read(tried[0], 1)
    if "gevent" not in sys.modules:
        assert os.waitpid(child, 0)[1] == 0
    for worker in workers:
        worker.join()
    print(counter[0], tokens == sorted(set(tokens)), locks.mutex(name).holders())
"""


@pytest.mark.parametrize(
    "patch", ["", "import gevent.monkey; gevent.monkey.patch_all()"], ids=["threads", "gevent"]
)
def test_held_back_callers_keep_a_counter_exact(redis_url, name, patch):
    before = f"import warnings; warnings.simplefilter('ignore'); {patch}"
    before += f"\nimport redis; server = redis.Redis.from_url({redis_url!r})"
    assert printed(*program(redis_url, name, HELD_BACK, before)) == ["24 True []"]
