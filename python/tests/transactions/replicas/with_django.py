"""A replica with the Django forms. Its optional arguments are `pool`, `binding`, `psycopg2` and `soft_limit`."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest import TestResult, TestSuite
from urllib.parse import urlsplit

import async_view
import pyleasehold
from asgiref.sync import async_to_sync, sync_to_async
from common import POOL_SIZE, WAIT, from_guide, serve, serve_like_celery, work
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import OperationalError, connection, models, transaction
from django.http import HttpRequest, HttpResponse
from django.test import TestCase
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from fenced import fenced, raise_fence
from support import eventually, waiters
from until_commit import atomic, lock_until_commit, locks

View = Callable[..., HttpResponse]


def database() -> dict[str, object]:
    url = urlsplit(os.environ["DATABASE_URL"])
    options: dict[str, object] = {}
    if url.scheme == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()
        options["isolation_level"] = "repeatable read"
    if "pool" in sys.argv:
        options["pool"] = {"min_size": POOL_SIZE, "timeout": WAIT}
    if "binding" in sys.argv:
        options |= {"server_side_binding": True, "prepare_threshold": 0}
    if "psycopg2" in sys.argv:
        sys.modules["psycopg"] = None  # type: ignore[assignment]
    address = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
    return {
        "ENGINE": f"django.db.backends.{url.scheme}",
        "OPTIONS": options,
        "ATOMIC_REQUESTS": True,
        **address,
    }


class Middleware(MiddlewareMixin):
    def process_view(self, request: HttpRequest, view: View, args: object, kwargs: dict[str, int]) -> None:
        """Reads before the lock, as a permission check does."""
        request.order = Order.objects.get(pk=kwargs["order_id"])

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse:
        return HttpResponse(repr(error), status=503 if isinstance(error, pyleasehold.LockLost) else 500)


settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": database()},
    MIDDLEWARE=["__main__.Middleware"],
    ROOT_URLCONF=__name__,
)
app = get_asgi_application()


class Order(models.Model):
    paid = models.BooleanField()
    balance = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "orders"


def sql(statement: str) -> Any:
    cursor = connection.cursor()
    cursor.execute(statement)
    return cursor


def pay_unless_paid(order: Order) -> None:
    work(order, sql)


def pay(request: HttpRequest, order_id: int) -> HttpResponse:
    pay_unless_paid(Order.objects.get(pk=order_id))
    return HttpResponse("paid")


guide = from_guide("@locks.mutex", **globals())["pay"]
pooled = from_guide("connection.close()", **globals())["pay"]
lock = locks.mutex("lock:order:{order_id}", wait=WAIT)
once = locks.once("lock:order:{order_id}", per="1day", slot="pay", retry_failed=True, wait=WAIT)


def with_fence(request: HttpRequest, order_id: int) -> HttpResponse:
    with fenced(lock.format(order_id=order_id)):
        return pay(request, order_id)


@atomic()
def until_commit(request: HttpRequest, order_id: int) -> HttpResponse:
    lock_until_commit(f"lock:order:{order_id}")
    return pay(request, order_id)


@transaction.atomic(durable=True)
def book(order_id: int, held: pyleasehold.Held) -> None:
    pay_unless_paid(Order.objects.get(pk=order_id))
    held.check()


async_view.book = book


@transaction.non_atomic_requests
async def in_thread(request: HttpRequest, account_id: int, order_id: int) -> HttpResponse:
    return await async_view.charge(request, account_id)


@transaction.non_atomic_requests
async def old_async_view(request: HttpRequest, order_id: int) -> HttpResponse:
    async with lock.format(order_id=order_id) as held:
        await sync_to_async(book)(order_id, held)
    return HttpResponse("paid")


def webhook(request: HttpRequest, order_id: int) -> HttpResponse:
    """Gets the lock without a connection, and needs one once enough requests wait to have taken the whole pool."""
    connection.close()
    with lock.format(order_id=order_id):
        eventually(lambda: waiters(os.environ["LEASEHOLD_STORE"], f"lock:order:{order_id}") == POOL_SIZE)
        # Fails at once, where a real request would fail after the pool's timeout.
        if not connection.pool.get_stats()["pool_available"]:
            return HttpResponse("no connection", status=500)
        with transaction.atomic(durable=True):
            return pay(request, order_id)


def in_test_case(view: View) -> View:
    """A view that runs a user's test of `view`."""

    def run(request: HttpRequest, order_id: int) -> HttpResponse:
        class Test(TestCase):
            def runTest(self) -> None:
                view(request, order_id)
                view(request, order_id)
                assert sql(f"SELECT count(*) FROM payments WHERE order_id = {order_id}").fetchone() == (1,)

        result = TestSuite([Test()]).run(TestResult())
        return HttpResponse(f"ran {result.testsRun}, failed {result.errors + result.failures}")

    return run


def under_advisory_lock(view: View) -> View:
    """Takes an advisory lock first, as a service does while it migrates."""

    def run(request: HttpRequest, order_id: int, **_: int) -> HttpResponse:
        # With an idle connection in the pool, a returned one is not the next to be handed out.
        eventually(lambda: connection.pool.get_stats()["pool_available"])
        sql(f"SELECT pg_advisory_lock({order_id})")
        view(request, order_id)
        [unlocked] = sql(f"SELECT pg_advisory_unlock({order_id})").fetchone()
        return HttpResponse(f"unlocked: {unlocked}")

    return run


def in_loop(view: View) -> View:
    """Calls `view` for each of three rows of a server-side cursor."""

    def run(request: HttpRequest, order_id: int, **_: int) -> HttpResponse:
        eventually(lambda: connection.pool.get_stats()["pool_available"])
        rows = Order.objects.filter(pk=order_id)
        for order in rows.union(rows, rows, all=True).iterator(chunk_size=1):
            view(request, order.pk)
            # Replaces the idle connections, as the pool does when they reach `max_lifetime`.
            connection.pool.drain()
        return HttpResponse("paid")

    return run


def after_a_disconnect(view: View) -> View:
    """Calls `view` with a connection whose session has ended, as in a worker after a restart of the server."""

    def run(request: HttpRequest, order_id: int, **_: int) -> HttpResponse:
        with suppress(OperationalError), connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        view(request, order_id)
        return HttpResponse("paid")

    return run


def without_autocommit(view: View) -> View:
    """Writes before `view`, and commits after it."""

    def run(request: HttpRequest, order_id: int, **_: int) -> HttpResponse:
        transaction.set_autocommit(False)
        sql(f"INSERT INTO logins VALUES ({order_id})")
        view(request, order_id)
        transaction.commit()
        return HttpResponse("paid")

    return run


def old_fenced(request: HttpRequest, order_id: int) -> HttpResponse:
    with lock.format(order_id=order_id) as held, transaction.atomic(durable=True):
        raise_fence(held)
        return pay(request, order_id)


@atomic()
def old_until_commit(request: HttpRequest, order_id: int) -> HttpResponse:
    lock_until_commit(f"lock:order:{order_id}")
    pay_unless_paid(request.order)
    return HttpResponse("paid")


@atomic()
def old_until_commit_reloading(request: HttpRequest, order_id: int) -> HttpResponse:
    Order.objects.get(pk=order_id)
    lock_until_commit(f"lock:order:{order_id}")
    return pay(request, order_id)


def view_of(function: View) -> View:
    """A view that ATOMIC_REQUESTS applies to, whether or not `function` is exempt."""
    return lambda request, order_id: function(request, order_id) or HttpResponse("skipped", status=208)


NON_ATOMIC = {
    "django_once": once(guide.__wrapped__),
    "fenced": with_fence,
    "fenced_test": in_test_case(with_fence),
    "pooled_test": in_test_case(pooled),
    "django_webhook": webhook,
    "pooled_webhook": webhook,
    "until_commit": until_commit,
    "old_below_atomic": transaction.atomic(durable=True)(lock(pay)),
    "old_once": transaction.atomic(once(pay)),
    "old_fenced": old_fenced,
    "old_until_commit": old_until_commit,
    "old_until_commit_reloading": old_until_commit_reloading,
}
VIEWS = {
    "django": guide,
    "django_nested": view_of(guide),
    "pooled": pooled,
    "pooled_nested": view_of(pooled),
    "old_async_view": old_async_view,
    "old_atomic_requests": lock(pay),
    **{name: transaction.non_atomic_requests(view_of(view)) for name, view in NON_ATOMIC.items()},
    **{f"{name}_nested": view_of(view) for name, view in NON_ATOMIC.items()},
}
urlpatterns = [path(f"{name}/orders/<int:order_id>/pay", view) for name, view in VIEWS.items()]
urlpatterns.append(path("async_view/accounts/<int:account_id>/orders/<int:order_id>/pay", in_thread))
for name, view, prefix in [
    ("pooled", pooled, ""),
    ("fenced", with_fence, ""),
    ("async_view", async_to_sync(async_view.charge), "/accounts/<int:account_id>"),
]:
    for caller in (under_advisory_lock, in_loop, after_a_disconnect, without_autocommit):
        route = f"{name}_{caller.__name__}{prefix}/orders/<int:order_id>/pay"
        urlpatterns.append(path(route, transaction.non_atomic_requests(caller(view))))
if "soft_limit" in sys.argv:
    serve_like_celery(get_wsgi_application())
else:
    serve(app)
