"""The manual's async handlers in real FastAPI and Django, whose requests are cancelled in the middle of the work.

The faulty blocks are controls, which show that each test can do damage.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Annotated, Any
from urllib.parse import urlsplit

import django
import psycopg
import pyleasehold
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import clear_url_caches, path
from fastapi import Depends, FastAPI
from pasted.manual import FAULTY_CANCELLATIONS, block
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from support import TIMEOUT

URL = os.environ["LEASEHOLD_TEST_POSTGRES"]
HOT_LOCKS = "docs/guides/hot-locks.md"
locks = pyleasehold.connect("memory:")
urlpatterns = []


def paste(code: str, **names: Any) -> dict[str, Any]:
    names |= {"locks": locks, "pyleasehold": pyleasehold}
    exec(code, names)  # noqa: S102 - the manual's own code
    return names


async def post(app: Any, hangs_up: asyncio.Event) -> int | None:
    """Returns the status, if there is a response."""
    messages, statuses = [{"type": "http.request"}], []

    async def receive() -> dict[str, str]:
        if messages:
            return messages.pop()
        await hangs_up.wait()
        return {"type": "http.disconnect"}

    async def send(message: dict[str, Any]) -> None:
        statuses.append(message.get("status"))

    scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": []}
    await app(scope, receive, send)
    return statuses[0] if statuses else None


async def call_another_service(request: asyncio.Task[Any]) -> None:
    """Outlasts a request that does not wait for its work. One that does wait gives no sign of that."""
    await asyncio.wait([request], timeout=1)


async def wait_for_the_work() -> None:
    async with locks.mutex("lock:coupon:spring", wait=TIMEOUT):
        pass


@pytest.mark.parametrize(("page", "stock"), [(HOT_LOCKS, 9), (FAULTY_CANCELLATIONS, 10)])
def test_fastapi_commits_the_whole_transaction_after_a_timeout_behind_a_middleware(
    page: str, stock: int
) -> None:
    redeem, app = paste(block(page, "def redeem").code)["redeem"], FastAPI()
    engine = create_async_engine(make_url(URL).set(drivername="postgresql+asyncpg", query={}))
    requests = []

    @app.middleware("http")
    async def repeats_the_cancellation(request: Any, call_next: Callable[[Any], Awaitable[Any]]) -> Any:
        return await call_next(request)

    async def get_session() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(engine) as session:
            yield session

    @app.post("/")
    async def buy(session: Annotated[AsyncSession, Depends(get_session)]) -> int:
        async def issue() -> None:
            await session.execute(text("UPDATE stock SET coupons = coupons - 1"))
            request, timeout = requests.pop()
            timeout.reschedule(0)
            await call_another_service(request)
            await session.execute(text("INSERT INTO issued VALUES (1)"))
            await session.commit()

        return await redeem(issue)

    async def request() -> None:
        async with asyncio.timeout(None) as timeout:
            requests.append((asyncio.current_task(), timeout))
            await post(app, asyncio.Event())

    async def main() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.create_task(request())
        await wait_for_the_work()
        assert engine.pool.checkedout() == 0
        await engine.dispose()

    with psycopg.connect(URL, autocommit=True) as audit:
        audit.execute("DROP TABLE IF EXISTS stock, issued")
        audit.execute("CREATE TABLE stock AS SELECT 10 AS coupons")
        audit.execute("CREATE TABLE issued (coupon integer)")
        asyncio.run(asyncio.wait_for(main(), TIMEOUT))
        rows = audit.execute("SELECT coupons, (SELECT count(*) FROM issued) FROM stock").fetchone()
    assert rows == (stock, 1)


@pytest.fixture
def django_app() -> Iterator[Any]:
    """With a new pool."""
    if not settings.configured:
        url = urlsplit(URL)
        database = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
        database |= {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"pool": True}}
        settings.configure(
            ROOT_URLCONF=sys.modules[__name__],
            ALLOWED_HOSTS=["*"],
            SECRET_KEY="x",
            DATABASES={"default": database},
        )
        django.setup()
    # Connections that it is still making would count as borrowed.
    connection.pool.open(wait=True, timeout=TIMEOUT)
    yield get_asgi_application()
    urlpatterns.clear()
    clear_url_caches()
    connection.close_pool()


def query(*_: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")


def count_borrowed_connections() -> int:
    statistics = connection.pool.get_stats()
    return statistics["pool_size"] - statistics["pool_available"]


@pytest.mark.parametrize(("page", "leaked"), [(HOT_LOCKS, 0), (FAULTY_CANCELLATIONS, 1)])
def test_django_gets_its_connection_back_after_a_hang_up(django_app: Any, page: str, leaked: int) -> None:
    redeem, hangs_up, requests, done = (
        paste(block(page, "def redeem").code)["redeem"],
        asyncio.Event(),
        [],
        [],
    )

    async def issue() -> None:
        await sync_to_async(query)()
        hangs_up.set()
        await call_another_service(requests[0])
        done.append(await sync_to_async(query)())

    async def buy(request: HttpRequest) -> HttpResponse:
        return HttpResponse(status=await redeem(issue))

    async def main() -> None:
        requests.append(asyncio.create_task(post(django_app, hangs_up)))
        assert await requests[0] is None
        await wait_for_the_work()

    urlpatterns.append(path("", buy))
    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert (len(done), count_borrowed_connections()) == (1, leaked)


@pytest.mark.parametrize(("follows_comment", "leaked"), [(True, 0), (False, 1)])
def test_django_gets_its_connection_back_from_work_in_a_thread(
    django_app: Any, follows_comment: bool, leaked: int
) -> None:
    code, for_django = block("docs/guides/python.md", "def pay_async").code, "sync_to_async(work)(held)"
    assert f"`{for_django}`" in code
    if follows_comment:
        code = code.replace("asyncio.to_thread(work, held)", for_django)
    pay_async = paste(code, sync_to_async=sync_to_async, pay_unless_paid=query)["pay_async"]

    async def pay(request: HttpRequest) -> HttpResponse:
        await pay_async(7)
        return HttpResponse()

    urlpatterns.append(path("", pay))
    assert asyncio.run(asyncio.wait_for(post(django_app, asyncio.Event()), TIMEOUT)) == 200
    assert count_borrowed_connections() == leaked
