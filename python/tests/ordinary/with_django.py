"""The Django view of the guide to transactions, on three sync workers of gunicorn."""

from functools import partial
from pathlib import Path

from events import live_through_a_day
from web import Shop, request, serve

PROGRAM = """
import os, time, urllib.parse
import pyleasehold
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import HttpResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from pasted.manual import guide

class ShowErrors(MiddlewareMixin):
    def process_exception(self, request, error):
        return HttpResponse(type(error).__name__, status=500)

url = urllib.parse.urlsplit(os.environ["LEASEHOLD_TEST_POSTGRES"])
database = dict(NAME=url.path[1:], USER=url.username, HOST=url.hostname, PORT=url.port, CONN_MAX_AGE=None)
redis = dict(BACKEND="django.core.cache.backends.redis.RedisCache", LOCATION=os.environ["LEASEHOLD_STORE"])
settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES={"default": redis},
    DATABASES={"default": dict(ENGINE="django.db.backends.postgresql", ATOMIC_REQUESTS=True, **database)},
    MIDDLEWARE=["shop.ShowErrors"],
    ROOT_URLCONF="shop",
)
application = get_wsgi_application()
locks, WAIT, THREADS = pyleasehold.connect(os.environ["LEASEHOLD_STORE"]), 5, 3

class Order(models.Model):
    class Meta:
        app_label, db_table = "shop", "orders"

def pay_unless_paid(order):
    with connection.cursor() as cursor:
        if not cursor.execute("SELECT FROM payments WHERE order_id = %s", [order.pk]).rowcount:
            time.sleep(0.05)  # the payment provider
            cursor.execute("INSERT INTO payments VALUES (%s)", [order.pk])

exec(guide("transactions", "@locks.mutex").code)
urlpatterns = [
    path("orders/<int:order_id>/pay", pay),
    path("clear-cache", lambda request: HttpResponse(cache.clear())),
    path("", lambda request: HttpResponse("welcome")),
]
"""


def test_django(store, database, start):
    Path("shop.py").write_text(PROGRAM)
    database.execute("CREATE TABLE orders AS SELECT generate_series(0, 9999) AS id")
    launch = partial(serve, start, "gunicorn --workers=3 --bind=fd://{fd} shop", "/")
    shop = Shop(store, database, launch, 1, "/orders/{}/pay", "/")

    def clear_cache():
        [(_, port)] = shop.replicas
        assert request(port, "POST", "/clear-cache") is None

    live_through_a_day(shop, store, clear_cache=clear_cache)
