"""The README's handler, in two replicas of `leasehold-sale`."""

import os
from collections import Counter

from events import live_through_a_day
from support import line
from web import Site

STOCK = 10


class Sale(Site):
    """A new sale begins right after each event."""

    customers = 2

    def request(self, number):
        return "POST", f"/buyers/{number}"

    def restock(self):
        self.database.execute("DELETE FROM coupons")

    def wrong_rows(self, calls):
        issued = self.database.execute("SELECT FROM coupons").rowcount
        return Counter({"coupons too many": issued - STOCK, "coupons too few": STOCK - issued})


def test_rust(store, database, start):
    def launch():
        program, rows = os.environ["LEASEHOLD_TEST_SALE"], os.environ["LEASEHOLD_TEST_POSTGRES"]
        process = start(program, "readme", store.url, rows)
        return process, int(line(process))

    database.execute("CREATE TABLE coupons (buyer text NOT NULL)")
    live_through_a_day(Sale(store, database, launch, 2), store)
