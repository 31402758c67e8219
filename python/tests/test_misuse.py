"""Natural code that would run without its lock, or under another one."""

import asyncio
import copy
import dataclasses
import enum
import functools
import inspect
import io
import itertools
import pickle
import threading
from collections import namedtuple
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from unittest.mock import Mock

import pyleasehold
import pytest
from pyleasehold import Busy, InvalidArgument, current
from support import printed, program

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


async def coroutine(*_):
    pytest.fail("it ran")


def generator(*_):
    yield


async def async_generator(*_):
    yield


class Query:
    __await__ = generator


class AsyncCallable:
    async def __call__(self, *_):
        return current().status


UNFINISHED = {
    "coroutine": coroutine,
    "generator": generator,
    "async generator": async_generator,
}


@pytest.mark.parametrize("kind", UNFINISHED)
def test_unfinished_work_is_refused(locks, name, kind):
    election, once = locks.election(name), locks.once(name, per=3600, slot="a")

    def plain(*_):
        return UNFINISHED[kind]()

    async def awaited(*_):
        return plain()

    async def main():
        for call in (election(plain), election.skip_if_busy(plain), once(plain), lambda: election.run(plain)):
            with pytest.raises(TypeError, match="without the lock"):
                call()
            # The release of a job goes on in the background.
            election.acquire().release()
        for call in (election(awaited), lambda: election.run_async(awaited)):
            with pytest.raises(TypeError, match="without the lock"):
                await call()

    asyncio.run(main())
    assert once(lambda: "ran")() == "ran"


def test_task_that_a_coroutine_chose_not_to_await_goes_on(locks, name):
    @locks.mutex(name)
    async def book():
        return asyncio.create_task(asyncio.sleep(0, "receipt sent"))

    async def main():
        return await (await book())

    with pytest.warns(RuntimeWarning, match="without the lock"):
        assert asyncio.run(main()) == "receipt sent"


@pytest.mark.parametrize("kind", [Future, asyncio.Future])
def test_job_that_returns_a_future_is_neither_cancelled_nor_repeated(locks, name, kind):
    job = locks.once(name, per=3600, slot="a")(lambda: kind())

    async def main():
        with pytest.warns(RuntimeWarning, match="without the lock"):
            assert not job().cancelled()
        assert job() is None

    asyncio.run(main())


def test_term_may_return_a_generator_expression(locks, name):
    with pytest.warns(RuntimeWarning, match="without the lock"):
        assert list(locks.election(name).run(lambda _: (row for row in [1]))) == [1]


def test_lock_above_a_route_is_refused(locks, name, monkeypatch):
    import fastapi
    import flask

    monkeypatch.setitem(globals(), "request", flask.request)
    for app in (fastapi.FastAPI(), fastapi.APIRouter(), flask.Flask("shop"), flask.Blueprint("shop", "shop")):
        monkeypatch.setitem(globals(), "app", app)

        @app.get("/right")
        @locks.mutex(name)
        def right(): ...

        with pytest.raises(TypeError, match="requests would run wrong without the lock"):

            @locks.mutex(name)
            @app.get("/wrong")
            def wrong(): ...


def test_lock_above_a_route_in_a_factory_is_refused(locks: pyleasehold.Locks, name: str) -> None:
    import fastapi
    import flask

    # A subclass of Flask has such a `self` before it calls `super().__init__`.
    _uninitialized = object.__new__(flask.Flask)
    for lock in (locks.mutex(name), locks.mutex(name).skip_if_busy, locks.once(name, per=60)):
        for app in (
            fastapi.FastAPI(),
            fastapi.APIRouter(),
            flask.Flask("shop"),
            flask.Blueprint("shop", "shop"),
        ):

            @app.get("/right")
            @lock
            def right() -> None: ...

            with pytest.raises(TypeError, match="requests would run wrong without the lock.*transaction"):

                @lock
                @app.get("/wrong")
                def wrong() -> None: ...


def test_blueprint_serves_its_locked_views(locks, name):
    import flask

    lock, app, orders = locks.mutex(name), flask.Flask("shop"), flask.Blueprint("orders", "shop")
    orders.record(functools.partial(print, file=io.StringIO()))
    orders.record_once(lambda state: None)

    @orders.get("/below")
    @lock
    def below():
        return current().status

    def added():
        return current().status

    orders.add_url_rule("/added", view_func=lock(added))
    orders.add_url_rule("/added-again", "again", lock(added))

    @orders.get("/later")
    def later():
        return current().status

    app.register_blueprint(orders)
    app.view_functions["orders.later"] = lock(app.view_functions.pop("orders.later"))
    for path in ("/below", "/added", "/added-again", "/later"):
        assert app.test_client().get(path).text == "held"


def payments_after(work, scope, lock, folder):
    """Inserts a row with a scoped session, awaits `work(held, Session)`, and counts the committed rows."""
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

    class Scoped(async_scoped_session):
        async def count(self):
            try:
                return await self.scalar(text("SELECT count(*) FROM payments"))
            finally:
                await self.remove()

    async def main():
        engine = create_async_engine(f"sqlite+aiosqlite:///{folder}/shop.db")
        session = Scoped(async_sessionmaker(engine), scope)
        try:
            await session.execute(text("CREATE TABLE payments (id)"))
            await session.commit()
            async with lock as held:
                await session.execute(text("INSERT INTO payments VALUES (1)"))
                await work(held, session)
                await session.remove()
                return await held.finish_async(session.count())
        finally:
            await session.remove()
            await engine.dispose()

    return asyncio.run(main())


@pytest.mark.parametrize("scope", [asyncio.current_task, lambda: id(asyncio.current_task())])
def test_finish_refuses_a_session_that_is_scoped_by_task(locks, name, tmp_path, scope):
    async def commit(held, session):
        for method in (session.commit, session.flush, session.rollback):
            with pytest.raises(TypeError, match=r"finish_async\(Session\(\)\.commit\(\)\)"):
                await held.finish_async(method())
        await held.finish_async(session().commit())

    assert payments_after(commit, scope, locks.mutex(name), tmp_path) == 1
    assert not locks.mutex(name).holders()


@pytest.mark.parametrize("scope", [ContextVar("request", default=1).get, threading.get_ident])
def test_finish_commits_a_session_whose_scope_reaches_the_work(locks, name, tmp_path, scope):
    def commit(held, session):
        return held.finish_async(session.commit())

    assert payments_after(commit, scope, locks.mutex(name), tmp_path) == 1


def test_advice_mentions_transactions_and_abandoned_generators(locks: pyleasehold.Locks, name: str) -> None:
    with pytest.raises(TypeError, match="transaction inside"):
        locks.mutex(name)(property(print))
    with pytest.raises(TypeError, match="dependency.*max_hold"):
        locks.mutex(name)(lambda: (yield))
    with pytest.raises(TypeError, match="dependency.*max_hold"):
        locks.mutex(name)(lambda: (row for row in [1]))()


def test_label_or_owner_that_cannot_be_filled_does_not_fail_the_call(locks, name):
    lock = locks.mutex(name, label="by {user.id}", owner="{user}")
    assert lock(lambda user: lock.holders()[0].label)("") == "by {user.id}"


def test_election_with_a_templated_label_knows_that_it_leads(locks, name):
    election = locks.election(name, label="{address}")
    assert election(lambda address: election.is_leader)("here")
    assert not election.is_leader


def test_job_that_calls_itself_skips_its_own_slot(locks, name):
    @locks.once(name, per=3600, slot="{event}").skip_if_busy
    def handle(event, inner):
        return [handle(inner, None)]

    assert handle(1, 1) == [None]
    with pytest.raises(pyleasehold.Deadlock):
        handle(2, 3)


def test_work_that_may_be_unfinished_is_warned_of(locks, name):
    managers = contextmanager(generator)(), asynccontextmanager(async_generator)()
    for result in (map(print, [1]), Query(), *managers):
        with pytest.warns(RuntimeWarning, match="without the lock"):
            assert locks.mutex(name)(lambda it: it)(result) is result


def test_finished_work_and_resources_are_returned(locks, name):
    class Client(Query):
        __aenter__ = coroutine

    done = Future()
    done.set_result(1)
    for result in (done, [done], Client(), iter([1]), Mock(), threading.Thread(), print):
        assert locks.mutex(name)(Mock(return_value=result))() is result


@pytest.mark.parametrize("work", [coroutine, AsyncCallable(), functools.partial(AsyncCallable())])
def test_election_refuses_async_work_before_it_campaigns(locks, name, work):
    with locks.mutex(name), pytest.raises(TypeError, match="run_async"):
        locks.election(name, wait=0).run(work)


def test_lock_above_a_task_is_refused(locks, name):
    from celery import Celery, shared_task

    for task in (Celery(broker="memory://").task, shared_task):
        for lock in (locks.mutex(name), locks.mutex(name).skip_if_busy, locks.once(name, per=60)):
            with pytest.raises(TypeError, match="below the task"):
                lock(task(name="sync")(current))


def test_methods_and_other_callables_run_under_the_lock(locks, name):
    lock = locks.mutex(name + "{key}")

    class Account:
        static = lock(staticmethod(lambda key: current().name))
        of_class = lock(classmethod(lambda cls, key: current().name))
        method = lock(lambda self, key: current().name)

    calls = (Account.static, Account().static, Account.of_class, Account().of_class, Account().method)
    assert {call(7) for call in calls} == {name + "7"}
    assert asyncio.run(locks.mutex(name)(functools.partial(AsyncCallable(), 1))()) == "held"
    assert locks.mutex(name)(max)(1, 2) == 2
    with pytest.raises(TypeError, match="directly above"):
        lock(property(print))


@pytest.mark.parametrize("template", ["{key}", "{{tag}}"])
def test_template_must_be_filled_in_once_it_has_served(locks, name, template):
    lock, prices = locks.election(name + template, wait=0), locks.rw_lock(name + template)
    charge = lock(lambda key: None)
    prices.read.skip_if_busy(lambda key: None)
    for use in (
        lock.__enter__,
        lock.acquire,
        lock.try_acquire,
        lock.holders,
        lock.leader,
        prices.write.acquire,
    ):
        with pytest.raises(InvalidArgument, match=r"\.format"):
            use()
    for filled in (lock.format(key=7), prices.format(key=7).read):
        with filled, pytest.raises(Busy):
            charge(7)


def test_hash_tags_and_braces_in_values_stay_text(locks, name):
    with locks.mutex("{tenant}" + name) as held:
        assert held.name == "{tenant}" + name
    filled = locks.mutex(name + "{key}").format(key="{other}")
    assert filled(lambda other: current().name)(1) == name + "{other}"
    with pytest.raises(InvalidArgument, match="{key}.*format"):
        locks.mutex("{key}").format(kye=1)


def test_label_and_owner_are_templates_unless_their_braces_are_something_else(locks, name):
    def shown(user):
        [holder] = locks.mutex(name).holders()
        return holder.label, holder.owner

    assert locks.mutex(name, label="for {user}", owner="of {user}")(shown)(7) == ("for 7", "of 7")
    assert locks.once(name, per=60, label="for {user}")(shown)(7) == ("for 7", None)
    assert locks.mutex(name, label='{"a": 1}', owner="{")(shown)(7) == ('{"a": 1}', "{")


@pytest.mark.parametrize(("suffix", "slot"), [("{version}", "a"), ("", "v{version}")])
def test_templated_job_is_cleared_through_format(locks, name, suffix, slot):
    once = locks.once(name + suffix, per=3600, slot=slot)
    migrate = once(lambda version: version)
    assert [migrate(7), migrate(8)] == [7, 8]
    with pytest.raises(InvalidArgument, match=r"\.format"):
        once.clear()
    assert once.format(version=7).clear() == 1
    assert [migrate(7), migrate(8)] == [7, None]


def test_dropped_hold_warns_at_its_line(locks, name):
    with pytest.warns(RuntimeWarning, match="if held := ") as seen:
        locks.mutex(name).try_acquire()
    assert seen[0].filename == __file__


def test_local_store_can_be_denied(monkeypatch, redis_url, tmp_path):
    monkeypatch.setenv("LEASEHOLD_LOCAL_STORE", "deny")
    pyleasehold.connect(redis_url)
    for url in ("memory:", f"sqlite:{tmp_path}/a", f"ring:?node={redis_url}&node=sqlite:{tmp_path}/a"):
        with pytest.raises(InvalidArgument, match="other hosts"):
            pyleasehold.connect(url)
    monkeypatch.setenv("LEASEHOLD_LOCAL_STORE", "denny")
    with pytest.raises(InvalidArgument, match="allow or deny"):
        pyleasehold.connect(redis_url)


def test_pickled_lock_is_the_same_lock(locks, name):
    for lock, mode in [
        (locks.mutex(name, label="a"), "exclusive"),
        (locks.semaphore(name, 2, label="a"), "permit"),
        (locks.rw_lock(name, label="a").read, "shared"),
        (locks.election("{it}", label="a").format(it=name), "exclusive"),
        (locks.once(name, per=60, label="a"), "exclusive"),
    ]:
        with pickle.loads(pickle.dumps(copy.deepcopy(lock))) as held:
            assert [(it.mode, it.label) for it in locks.mutex(name).holders()] == [(mode, "a")]
            with pytest.raises(TypeError, match="hand_over"):
                pickle.dumps(held)
    assert pickle.loads(pickle.dumps(locks)) is pickle.loads(pickle.dumps(locks))


def test_pickle_that_would_name_another_store_is_refused(monkeypatch, tmp_path):
    with pytest.raises(TypeError, match="no other process"):
        pickle.dumps(pyleasehold.connect("memory:").mutex("x"))
    relative = pickle.dumps(pyleasehold.connect("sqlite:locks.db"))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidArgument, match="in this process"):
        pickle.loads(relative)


def test_joblib_sends_a_decorated_function_to_its_workers(redis_url, name):
    code = """
        from joblib import Parallel, delayed
        lock = locks.mutex(name + "{key}")
        @lock
        def work(key):
            return [it.pid for it in lock.format(key=key).holders()] == [os.getpid()]
        print(Parallel(2)(delayed(work)(7) for _ in range(3)))
    """
    assert printed(*program(redis_url, name, code)) == ["[True, True, True]"]


def test_result_is_not_asked_and_a_doubt_fails_no_job(locks, name, caplog):
    class RemoteJob(Future):
        def __getattribute__(self, attribute):
            pytest.fail(f"{attribute} was read")

    for slot, result in enumerate([RemoteJob(), Future(), [RemoteJob()], map(print, [])]):
        job = locks.once(name, per=3600, slot=str(slot), retry_failed=True)(lambda it: it)
        assert [job(result) is result, job(result) is None] == [True, True]
    assert {run.state for run in locks.history(name).runs} == {"succeeded"}
    assert "without the lock" in caplog.text


def test_template_of_a_set_refuses_several_values(locks, name):
    transfer = locks.all([name + "{ids}", name])(lambda ids: pytest.fail("it ran"))
    for ids in ([1, 2], range(2), {1: 2}.keys()):
        with pytest.raises(TypeError, match="names one lock"):
            transfer(ids)
    with pytest.raises(TypeError, match="names one lock"):
        locks.all([name + "{ids}", name + "{tenant}"])(lambda tenant, *ids: pytest.fail("it ran"))(1, 2, 3)


def test_template_of_a_set_takes_a_compound_key(locks: pyleasehold.Locks, name: str) -> None:
    for key in ((1, 2), namedtuple("Cell", "x y")(1, 2), bytearray(b"a")):
        assert locks.all([name + "{key}", name])(lambda key: current().name)(key) == f"{name}{key}"
    assert locks.all([name + "{ids[0]}"])(lambda *ids: current().name)(1, 2) == name + "1"


@pytest.mark.parametrize(
    ("arguments", "keywords"),
    [
        ((), {"timeout": 5}),
        ((), {"blocking": False}),
        ((), {"blocking": True, "wait": 5}),
        ((), {"blocking_timeout": 5}),
        ((False,), {}),
        ((5,), {}),
        ((True, 5), {}),
    ],
)
def test_arguments_of_other_locks_get_the_right_call(locks, name, arguments, keywords):
    for lock in (locks.mutex(name), locks.election(name)):
        with pytest.raises(TypeError, match=r"= lock\.acquire\(wait=5\).*:= lock\.try_acquire\(\)"):
            lock.acquire(*arguments, **keywords)
        with pytest.raises(
            TypeError, match=r"await lock\.acquire_async\(wait=5\).*await lock\.try_acquire_async"
        ):
            asyncio.run(lock.acquire_async(*arguments, **keywords))
        assert lock.holders() == []


def test_acquire_shows_only_its_own_arguments(locks):
    lock = locks.mutex("x")
    for method in (lock.acquire, lock.acquire_async):
        assert list(inspect.signature(method).parameters) == ["wait"] and method.__doc__
    assert inspect.iscoroutinefunction(lock.acquire_async)


def test_wait_of_a_call_is_checked_and_fills_no_template(locks, name):
    with pytest.raises(TypeError, match="wait must be"):
        locks.mutex(name).acquire(wait=False)
    with pytest.raises(InvalidArgument, match="wait must be"):
        locks.mutex(name).acquire(wait=-1)
    template = locks.mutex(name + "{key}")
    template.format(key=1)
    with pytest.raises(InvalidArgument, match="template"):
        template.acquire(wait=0)


def test_client_in_place_of_a_url_gets_the_right_call(server):
    with pytest.raises(TypeError, match=r'not Redis.*connect\("redis://'):
        pyleasehold.connect(server)


@pytest.mark.parametrize(("base", "value"), [(str, "bank"), (int, 7)])
@pytest.mark.parametrize("use", ["decorator", "format", "all", "slot"])
def test_enum_that_names_another_lock_than_its_value_is_refused(
    locks: pyleasehold.Locks, name: str, base: type, value: object, use: str
) -> None:
    member = enum.Enum(f"{use}_{base.__name__}", {"BANK": value}, type=base).BANK
    template = name + ":{key}"
    lock = {
        "all": locks.all([template, name]),
        "slot": locks.once(name, per="1day", slot="{key}"),
    }.get(use, locks.mutex(template))
    call = (lambda key: lock.format(key=key).name) if use == "format" else lock(lambda key: current().name)
    with pytest.raises(
        TypeError, match=rf"keep '{use}_{base.__name__}.BANK', write {{key!s}}; to lock '{value}'"
    ):
        call(member)
    assert call(member.value) == (name if use == "slot" else f"{name}:{value}")


def test_values_that_name_one_lock_are_accepted(locks: pyleasehold.Locks) -> None:
    mixed = enum.Enum("Mixed", {"BANK": "bank"}, type=str).BANK
    order = dataclasses.make_dataclass("Order", ["id", "status"])(7, "new")
    for template, key, filled in [
        ("{key}", enum.StrEnum("Text", {"BANK": "bank"}).BANK, "bank"),
        ("{key}", enum.IntEnum("Number", {"BANK": 7}).BANK, "7"),
        ("{key}", enum.Enum("Plain", {"BANK": "bank"}).BANK, "Plain.BANK"),
        ("{key.value}", mixed, "bank"),
        ("{key!s}", mixed, "Mixed.BANK"),
        ("{key}", order, "Order(id=7, status='new')"),
    ]:
        assert locks.mutex(template, label="{key}").format(key=key).name == filled


@pytest.mark.parametrize(
    ("option", "value"), [("time_zone", "Europe/Berlin"), ("period_start", "12:00"), ("tick_window", 0)]
)
def test_option_that_a_slot_ignores_is_warned_of_once(
    locks: pyleasehold.Locks, name: str, caplog: pytest.LogCaptureFixture, option: str, value: object
) -> None:
    locks.once(name, per="1day", **{option: value})
    locks.once(name, per="1day", slot="a")
    for attempt in range(2):
        once = locks.once(f"{name}:{attempt}:{{key}}", per="1day", slot="{key}", **{option: value})
        job = once(lambda key: key)
        assert [job("a"), job("b"), job("a")] == ["a", "b", None]
    [record] = [it for it in caplog.records if getattr(it, "event", None) == "option ignored"]
    assert record.levelname == "WARNING" and option in record.getMessage()


def test_set_stops_reading_an_endless_iterator_at_its_limit(locks):
    def endless():
        for number in itertools.count():
            assert number <= 65_536, "it reads beyond the limit"
            yield str(number)

    with pytest.raises(pyleasehold.InvalidArgument, match="the limit is 65536"):
        locks.all(endless())
    with pytest.raises(pyleasehold.InvalidArgument, match="has not ended"):
        locks.all(itertools.repeat("a", 1_000_001))
    with locks.all(itertools.chain(itertools.repeat("first", 70_000), ["last"])) as held:
        assert list(held.fencing_tokens) == ["first", "last"]
