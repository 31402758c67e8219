"""The manual's examples, as they are printed. Those with transactions are in `transactions/`."""

import asyncio
import re
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyleasehold
import pytest
from pyleasehold.testing import World
from support import TIMEOUT, printed, program


def blocks(page, containing=""):
    text = (Path(__file__).parents[2] / "docs" / page).read_text()
    return "\n".join(it for it in re.findall(r"```python\n(.*?)```", text, re.DOTALL) if containing in it)


def function_of(page: str, name: str, **names: Any) -> Any:
    exec(blocks(page, f"def {name}("), names)  # noqa: S102 - the manual's own code
    return names[name]


@pytest.fixture(params=["redis", "sqlite"])
def url(request, redis_url, tmp_path):
    return redis_url if request.param == "redis" else f"sqlite:{tmp_path}/locks.db"


def scheduled(page):
    """The code of a page, and the call that the guide leaves to a scheduler."""
    code = blocks(page)
    return code.replace("\nlocks.close()", "\nevery_hour()\nlocks.close()") if "every_hour" in code else code


def run_page(page, url):
    return printed(sys.executable, "-c", scheduled(page).replace('"sqlite:"', repr(url)))


def test_guide_and_reference_run(url):
    first, *rest = run_page("guides/python.md", url)
    assert first.startswith("working with token ") and rest == ["paying order 7", "sending invoices"]
    [token] = run_page("reference/python.md", url)
    assert token.isdigit()


@pytest.mark.parametrize("page", ["../README.md", "../python/README.md"])
def test_readme_holds_its_lock_only_inside_the_block(page, url):
    count = 'print(len(locks.mutex("report").holders()))'
    code = blocks(page).replace('"sqlite:"', repr(url)).replace("...", count)
    assert printed(sys.executable, "-c", code + count) == ["1", "0"]


def test_task_of_the_reference_commits_inside_the_lock_of_its_order(lock_world: World) -> None:
    from celery import Celery

    locks, holders = pyleasehold.connect("memory:"), []

    @contextmanager
    def atomic(durable: bool) -> Any:
        yield
        holders.append(len(locks.mutex("lock:order:7").holders()))

    app = Celery(set_as_current=False)
    names = {"__name__": "shop", "app": app, "locks": locks, "transaction": SimpleNamespace(atomic=atomic)}
    names["pyleasehold"] = pyleasehold
    page = (Path(__file__).parents[2] / "docs/reference/python.md").read_text()
    [code] = re.findall(r"```python,shown\n(.*?)```", page, re.DOTALL)
    exec(code, names)  # noqa: S102 - the manual's own code
    app.tasks["shop.pay"](7)
    assert holders == [1]


def test_loop_of_the_reference_stops_after_a_loss(lock_world: World) -> None:
    send_all = function_of("reference/python.md", "send_all", locks=pyleasehold.connect("memory:"))
    first = SimpleNamespace(send=lambda: lock_world.lose("outbox"))
    second = SimpleNamespace(send=lambda: pytest.fail("sent without the lock"))
    with pytest.raises(pyleasehold.LockLost):
        send_all([first, second])


def test_hot_lock_issues_one_coupon_for_each_accepted_request(redis_url):
    rush = """
async def main():
    issued = []

    async def issue():
        before = len(issued)
        await asyncio.sleep(0)
        issued.append(before)

    async with locks.mutex("lock:coupon:spring"):
        print(await redeem(issue))
    answers = await asyncio.gather(*(redeem(issue) for _ in range(50)))
    print(set(answers) <= {200, 429}, issued == list(range(answers.count(200))), bool(issued))

asyncio.run(main())
"""
    code = blocks("guides/hot-locks.md") + rush
    assert printed(*program(redis_url, "", code, "import asyncio")) == ["429", "True True True"]


@pytest.mark.parametrize(("form", "digests", "alerts"), [("printed", 2, ["digest:south"]), ("slot", 1, [])])
def test_only_a_name_for_each_tenant_runs_daily_and_shows_a_failure(
    lock_world: World, form: str, digests: int, alerts: list[str]
) -> None:
    locks, sent = pyleasehold.connect("memory:"), []

    def send(tenant: str) -> None:
        if tenant == "south":
            raise LookupError("no address")
        sent.append(tenant)

    send_digest = {
        "printed": function_of("reference/schedules.md", "send_digest", locks=locks, send=send),
        "slot": locks.once("digest", per="1day", slot="{tenant}")(send),
    }[form]
    # The second day's calls come a minute earlier than the first day's.
    for pause in (3600, 24 * 3600 - 60):
        lock_world.advance(pause)
        for tenant in ("south", "north", "north"):
            with suppress(LookupError, pyleasehold.AlreadyRan):
                send_digest(tenant)
    assert sent == ["north"] * digests
    assert [job.name for job in locks.jobs().jobs if job.is_trouble] == alerts


@pytest.mark.parametrize(("form", "expected"), [("printed", [7]), ("async with", [])])
def test_only_acquire_async_saves_the_new_token_after_a_loss(
    lock_world: World, form: str, expected: list[int]
) -> None:
    locks, saved = pyleasehold.connect("memory:"), []

    async def work(user_id: int) -> None:
        lock_world.lose(f"lock:refresh:{user_id}")
        await lock_world.advance_async(60)
        saved.append(user_id)

    async def in_block(user_id: int) -> None:
        async with locks.mutex(f"lock:refresh:{user_id}"):
            await work(user_id)

    refresh = {
        "printed": function_of(
            "reference/migration.md", "refresh", locks=locks, refresh_and_save_if_expired=work
        ),
        "async with": in_block,
    }[form]
    with pytest.raises(pyleasehold.LockLost):
        asyncio.run(asyncio.wait_for(refresh(7), TIMEOUT))
    assert saved == expected
