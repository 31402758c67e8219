"""A replica with the Django forms. Its optional argument is `pool` or `psycopg2`."""

import os
import sys
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import pyleasehold
from common import POOL_SIZE, WAIT, from_guide, serve, work
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.db import connection, models, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from fenced import fenced, raise_fence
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


guide = from_guide("non_atomic_requests", **globals())["pay"]
lock = locks.mutex("lock:order:{order_id}", wait=WAIT)
once = locks.once("lock:order:{order_id}", per="1day", slot="pay", retry_failed=True, wait=WAIT)


def with_fence(request: HttpRequest, order_id: int) -> HttpResponse:
    with fenced(lock.format(order_id=order_id)):
        return pay(request, order_id)


@atomic()
def until_commit(request: HttpRequest, order_id: int) -> HttpResponse:
    lock_until_commit(f"lock:order:{order_id}")
    return pay(request, order_id)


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
    "old_atomic_requests": lock(pay),
    **{name: transaction.non_atomic_requests(view_of(view)) for name, view in NON_ATOMIC.items()},
    **{f"{name}_nested": view_of(view) for name, view in NON_ATOMIC.items()},
}
urlpatterns = [path(f"{name}/orders/<int:order_id>/pay", view) for name, view in VIEWS.items()]
serve(app)
