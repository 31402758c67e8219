"""Races two replicas through each form of "Lock around a transaction", and audits the rows afterwards.

The forms named `old_` follow earlier advice. They are controls, which show that each race can damage the data.
"""

import signal
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pyleasehold
import pytest
from proxy import Step
from replicas.common import POOL_SIZE
from shop import Fault, Form, Shop
from support import eventually

Race = Callable[[Shop], None]
POSTGRES, MARIADB = ("postgres",), ("mariadb",)

SQLX = Form("sqlx", "sqlx", POSTGRES, cancels=True)
DJANGO = Form("django", "django")
ONCE = Form("django_once", "django")
UNTIL_COMMIT = Form("until_commit", "django")
SQLALCHEMY = Form("sqlalchemy", "sqlalchemy")
FASTAPI = [Form(route, "sqlalchemy", locks_account=True) for route in ("fastapi", "fastapi_async")]
FENCED_PY = [Form("fenced", program, POSTGRES, is_fenced=True) for program in ("django", "django+psycopg2")]
SQL_FENCE = Form("sql_fence", "sqlalchemy", is_fenced=True)
POOLED = Form("pooled", "django+pool", POSTGRES)
KEEPS_CONNECTION = replace(DJANGO, program="django+pool", databases=POSTGRES)
POOLED_FENCED = Form("fenced", "django+pool", POSTGRES, is_fenced=True)
ASYNC_VIEW = Form("async_view", "django+pool", POSTGRES, locks_account=True)
RETURNS_CONNECTION = [POOLED, POOLED_FENCED, ASYNC_VIEW]
DRIVERS = [Form(route, "drivers", POSTGRES) for route in ("psycopg", "asyncpg")]
SECOND_NAME = Form("fastapi_order", "sqlalchemy", POSTGRES)

UNFENCED = [SQLX, DJANGO, POOLED, ASYNC_VIEW, UNTIL_COMMIT, *DRIVERS, SQLALCHEMY, *FASTAPI, SECOND_NAME]
FENCED = [*FENCED_PY, SQL_FENCE]
# The result if both requests read before either has committed.
OVERLAP = {Fault.PAID_TWICE, Fault.NOT_TEN_COUPONS, Fault.LOST_UPDATE}


def cases(form: Form, *values: object) -> list[Any]:
    return [pytest.param(form, it, *values, id=f"{form.program}-{form.route}-{it}") for it in form.databases]


def on(*forms: Form) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("form", "rows_in"), [case for form in forms for case in cases(form)])


def read_before_lock(shop: Shop) -> None:
    """Every request loads its order before it locks. Here both do so before either gets the lock."""
    with pyleasehold.connect(shop.store).mutex(shop.lock):
        first, second = shop.pay(), shop.pay()
        eventually(lambda: shop.waiters() == 2)
    assert (first.status(), second.status()) == (200, 200)


def slow_commit(shop: Shop) -> None:
    first, commit = shop.pay_until(Step.COMMIT)
    second = shop.pay()
    shop.await_rival()
    commit.resume()
    assert (first.status(), second.status()) == (200, 200)


def failing_commit(shop: Shop) -> None:
    first, commit = shop.pay_until(Step.COMMIT)
    second = shop.pay()
    shop.await_rival()
    commit.fail()
    assert (first.status(), second.status(), shop.count("debits")) == (500, 200, 1)


def retry_after_failing_commit(shop: Shop) -> None:
    first, commit = shop.pay_until(Step.COMMIT)
    commit.fail()
    assert first.status() == 500
    shop.pay().reply()


def hang_up_during_commit(shop: Shop) -> None:
    first, commit = shop.pay_until(Step.COMMIT)
    first.hang_up()
    second = shop.pay()
    if shop.form.route.startswith("old_"):
        # A dropped handler releases in the background, so the rival may queue for a moment.
        eventually(lambda: shop.both_reached(Step.HAS_READ))
    shop.await_rival()
    commit.resume()
    assert second.status() == 200


def soft_time_limit_during_commit(shop: Shop) -> None:
    first, commit = shop.pay_until(Step.COMMIT)
    shop.replicas[0].process.send_signal(signal.SIGUSR1)
    assert first.status() == 500
    second = shop.pay()
    eventually(lambda: shop.both_reached(Step.FENCE if shop.form.is_fenced else Step.HAS_READ))
    commit.resume()
    assert (second.status(), shop.count("debits")) == (200, 2)


def known_loss(shop: Shop) -> None:
    """The holder learns of the loss between its debit and its credit. Its client then tries again."""
    first, halfway = shop.pay_until(Step.HALFWAY)
    shop.lose_lock()
    shop.await_known_loss()
    second = shop.pay()
    shop.await_rival()
    halfway.resume()
    assert (first.status(), second.status()) == (503, 200)


def known_loss_before_own_commit(shop: Shop) -> None:
    """The handler ignores the loss, and commits."""
    request, halfway = shop.pay_until(Step.HALFWAY)
    shop.lose_lock()
    shop.await_known_loss()
    # A round trip through each replica lets a cancellation take effect, if there is one.
    assert [shop.pay("_missing").status() for _ in shop.replicas] == [404, 404]
    halfway.resume()
    assert request.status() == 503
    eventually(lambda: shop.count("credits"))


def unnoticed_loss(shop: Shop, step: Step) -> int:
    """The second request gets the lock while the first is at `step`. Returns the status of the first."""
    first, pause = shop.pay_until(step)
    shop.lose_lock()
    second = shop.pay()
    eventually(lambda: shop.both_reached(Step.FENCE if shop.form.is_fenced else Step.HAS_READ))
    pause.resume()
    assert second.status() == 200
    return first.status()


@pytest.mark.parametrize("race", [read_before_lock, slow_commit, failing_commit, hang_up_during_commit])
@on(*UNFENCED, *FENCED)
def test_data_stays_right(shop: Shop, race: Race) -> None:
    race(shop)
    assert not shop.faults()


CONTROLS: list[tuple[Form, Race, set[Fault]]] = [
    (Form("old_below_atomic", "django"), slow_commit, OVERLAP),
    (Form("old_atomic_requests", "django"), slow_commit, OVERLAP),
    (Form("old_once", "django"), retry_after_failing_commit, {Fault.NOT_PAID, Fault.NOT_TEN_COUPONS}),
    (Form("old_until_commit", "django"), read_before_lock, {Fault.PAID_TWICE, Fault.LOST_UPDATE}),
    (Form("old_until_commit_reloading", "django", MARIADB), read_before_lock, OVERLAP),
    (Form("old_dependency", "sqlalchemy", locks_account=True), slow_commit, OVERLAP),
    (
        Form("old_session_first", "sqlalchemy", locks_account=True),
        read_before_lock,
        {Fault.PAID_TWICE, Fault.LOST_UPDATE},
    ),
    (
        Form("old_own_commit", "sqlalchemy", locks_account=True, cancels=True),
        known_loss_before_own_commit,
        {Fault.HALF_COMMITTED},
    ),
    (Form("old_sql_fence", "sqlalchemy", MARIADB), read_before_lock, {Fault.NOT_TEN_COUPONS}),
    (Form("old_cancellable", "sqlx", POSTGRES), hang_up_during_commit, OVERLAP),
    (Form("old_savepoint", "drivers", POSTGRES), slow_commit, OVERLAP),
    (Form("old_async_view", "django", POSTGRES), hang_up_during_commit, OVERLAP),
    (Form("django", "django+soft_limit", POSTGRES), soft_time_limit_during_commit, OVERLAP),
]


@pytest.mark.parametrize(
    ("form", "rows_in", "race", "faults"), [it for row in CONTROLS for it in cases(*row)]
)
def test_old_advice_damages_the_data(shop: Shop, race: Race, faults: set[Fault]) -> None:
    race(shop)
    assert shop.faults() >= faults


@on(Form("fenced", "django+soft_limit", POSTGRES, is_fenced=True))
def test_fence_keeps_the_data_right_after_a_soft_time_limit(shop: Shop) -> None:
    soft_time_limit_during_commit(shop)
    assert not shop.faults()


@on(ONCE)
def test_job_is_done_only_after_its_commit(shop: Shop) -> None:
    retry_after_failing_commit(shop)
    assert shop.pay().reply() == (208, "skipped")
    assert not shop.faults()


@on(*UNFENCED)
def test_known_loss_rolls_back(shop: Shop) -> None:
    known_loss(shop)
    assert not shop.faults()


@on(Form("own_commit", "sqlalchemy", locks_account=True))
def test_handler_that_ignores_a_loss_commits_its_whole_transaction(shop: Shop) -> None:
    known_loss_before_own_commit(shop)
    assert not shop.faults()


@on(*UNFENCED)
def test_unnoticed_loss_without_a_fence_overlaps_whole_transactions(shop: Shop) -> None:
    assert unnoticed_loss(shop, Step.COMMIT) == 503
    assert shop.faults() == OVERLAP


@pytest.mark.parametrize("step", [Step.HAS_READ, Step.HALFWAY, Step.COMMIT])
@on(*FENCED)
def test_fence_keeps_the_data_right_after_a_loss(shop: Shop, step: Step) -> None:
    unnoticed_loss(shop, step)
    assert not shop.faults()


@on(*FENCED)
def test_stale_token_commits_nothing(shop: Shop) -> None:
    late, fence = shop.pay_until(Step.FENCE)
    shop.lose_lock()
    assert shop.pay().status() == 200
    fence.resume()
    assert (late.status(), shop.count("debits")) == (503, 1)
    assert not shop.faults()


@on(*FENCED_PY, Form("old_fenced", "django", POSTGRES, is_fenced=True))
def test_retry_after_lock_lost_charges_twice_only_with_the_old_recipe(shop: Shop) -> None:
    request, halfway = shop.pay_until(Step.HALFWAY)
    shop.lose_lock()
    halfway.resume()
    if request.status() == 503:
        request = shop.pay()
    assert request.status() == 200
    assert shop.count("debits") == (2 if shop.form.route == "old_fenced" else 1)


@on(DJANGO, POOLED, ONCE, UNTIL_COMMIT, *FENCED_PY, SQLALCHEMY)
def test_form_inside_an_outer_transaction_raises_and_commits_nothing(shop: Shop) -> None:
    status, error = shop.pay("_nested").reply()
    assert ("already begun" if shop.form is SQLALCHEMY else "durable atomic block cannot be nested") in error
    assert (status, shop.count("debits"), shop.count("logins")) == (500, 0, 0)


@on(*FASTAPI)
def test_fastapi_commits_earlier_writes_even_if_the_request_fails(shop: Shop) -> None:
    request, commit = shop.pay_until(Step.COMMIT)
    commit.fail()
    assert (request.status(), shop.count("debits"), shop.count("logins")) == (500, 0, 1)


@on(POOLED, POOLED_FENCED)
def test_form_for_a_pool_works_inside_a_django_test_case(shop: Shop) -> None:
    assert shop.pay("_test").reply() == (200, "ran 1, failed []")
    assert shop.count("payments") == 0


@on(POOLED, KEEPS_CONNECTION)
def test_holder_gets_a_connection_only_if_waiters_return_theirs(shop: Shop) -> None:
    shop.replicas = shop.replicas[:1]
    holder = shop.pay("_webhook")
    eventually(pyleasehold.connect(shop.store).mutex(shop.lock).holders)
    requests = [shop.pay() for _ in range(POOL_SIZE)]
    assert {request.status() for request in requests} == {200}
    expected = ("paid", POOL_SIZE + 1) if shop.form is POOLED else ("no connection", POOL_SIZE)
    assert (holder.reply()[1], shop.count("debits")) == expected
    assert not shop.faults()


@on(*RETURNS_CONNECTION)
def test_connection_with_an_advisory_lock_is_kept(shop: Shop) -> None:
    assert shop.pay("_under_advisory_lock").reply() == (200, "unlocked: True")
    assert shop.database.execute(f"SELECT pg_try_advisory_xact_lock({shop.order})").fetchone() == (True,)
    assert not shop.faults()


@on(*RETURNS_CONNECTION)
def test_connection_with_an_open_cursor_is_kept(shop: Shop) -> None:
    assert (shop.pay("_in_loop").status(), shop.count("debits")) == (200, 3)
    assert not shop.faults()


@on(*RETURNS_CONNECTION)
def test_dead_connection_is_replaced(shop: Shop) -> None:
    assert (shop.pay("_after_a_disconnect").status(), shop.count("debits")) == (200, 1)


@on(*RETURNS_CONNECTION)
def test_connection_with_uncommitted_writes_is_kept(shop: Shop) -> None:
    assert (shop.pay("_without_autocommit").status(), shop.count("logins")) == (200, 1)
    assert not shop.faults()


@on(*(replace(form, program="django+pool+binding") for form in RETURNS_CONNECTION))
def test_idle_connection_is_returned_beside_the_advisory_lock_of_another(shop: Shop) -> None:
    """With these options of psycopg, every query also finds its own portal in `pg_cursors`."""
    shop.replicas = shop.replicas[:1]
    shop.database.execute(f"SELECT pg_advisory_lock({shop.order})")
    with pyleasehold.connect(shop.store).mutex(shop.lock):
        requests = [shop.pay() for _ in range(POOL_SIZE + 1)]
        eventually(lambda: shop.waiters() == len(requests))
    shop.database.execute(f"SELECT pg_advisory_unlock({shop.order})")
    assert {request.status() for request in requests} == {200}


@on(SQLX, KEEPS_CONNECTION, POOLED, POOLED_FENCED, ASYNC_VIEW, *DRIVERS, SQLALCHEMY, *FASTAPI)
def test_burst_beyond_the_pool_is_served(shop: Shop) -> None:
    with pyleasehold.connect(shop.store).mutex(shop.lock):
        requests = [shop.pay() for _ in range(40)]
        # If a request keeps its connection while it waits, the others wait for the pool.
        expected = 2 * POOL_SIZE if shop.form.route == "django" else 40
        eventually(lambda: shop.waiters() == expected)
    assert {request.status() for request in requests} == {200}
    assert shop.count("debits") == 40
    assert not shop.faults()


@on(*FASTAPI)
def test_burst_beyond_the_threads_of_fastapi_is_served(shop: Shop) -> None:
    """All 40 threads wait for a connection, so a request must be able to free its own without one of them."""
    shop.replicas = shop.replicas[:1]
    connected = [shop.pay_until(Step.LOGIN) for _ in range(POOL_SIZE)]
    requests = [shop.pay() for _ in range(45)]
    assert shop.pay("_missing").status() == 404
    for request, login in connected:
        login.resume()
        requests.append(request)
    assert {request.status() for request in requests} == {200}
    assert not shop.faults()


@on(Form("stream", "sqlalchemy", POSTGRES))
def test_dependency_locks_a_stream_until_its_client_hangs_up(shop: Shop) -> None:
    lock, request = pyleasehold.connect(shop.store).mutex(shop.lock), shop.pay()
    assert request.connection.getresponse().readline() == b"a row\n"
    assert lock.holders()
    request.connection.close()
    eventually(lambda: not lock.holders())
