"""The recipe `dependency.py`, in two replicas of uvicorn."""

from functools import partial
from pathlib import Path

from events import live_through_a_day
from web import Shop, serve

PROGRAM = """
import os, time
import dependency, psycopg
from dependency import app

database = psycopg.connect(os.environ["LEASEHOLD_TEST_POSTGRES"], autocommit=True)

def book(account_id, held):
    if not database.execute("SELECT FROM payments WHERE order_id = %s", [account_id]).rowcount:
        time.sleep(0.05)  # the payment provider
        database.execute("INSERT INTO payments VALUES (%s)", [account_id])

dependency.book = book
"""


def test_fastapi(store, database, start):
    Path("shop.py").write_text(PROGRAM)
    launch = partial(serve, start, "uvicorn --no-access-log --fd={fd} shop:app", "/docs")
    live_through_a_day(Shop(store, database, launch, 2, "/accounts/{}/charge", "/docs"), store)
