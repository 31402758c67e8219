"""An application's code, for the type checkers. Each `type: ignore` marks an error that they must find."""
# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from datetime import datetime, timedelta
from typing import Any, NoReturn, TypeVar, assert_type

import pyleasehold
from pyleasehold import Election, Held, Lock, Once
from pyleasehold.testing import World

T = TypeVar("T")

locks = pyleasehold.connect("memory:", credentials=lambda location: ("app", location))
account = locks.mutex("account:{key}", reentrant=True, renew=False)
daily = locks.once("report:{key}", per="1day")


@daily
def untyped(key: int) -> Any: ...


@account.skip_if_busy
def untyped_or_skipped(key: int) -> Any: ...


@daily
def plain(key: int) -> dict[str, Any]:
    return {"key": key}


@daily
async def awaited(key: int) -> int:
    return key


@daily
def listed(key: list[T]) -> list[T]:
    return key


@daily
async def generic(key: T) -> T:
    return key


@daily
def same(key: T) -> T:
    return key


@account.skip_if_busy
def first(key: list[T]) -> T:
    return key[0]


@daily
def exits(key: int) -> NoReturn:
    raise SystemExit(key)


class Account:
    @daily
    def untyped(self, key: int) -> Any: ...

    @account
    @staticmethod
    def static(key: int) -> int:
        return key

    @account.skip_if_busy
    async def method(self, key: int) -> int:
        return key


async def use(world: World) -> None:
    assert_type(untyped(1), Any)
    assert_type(untyped_or_skipped(1), Any)
    untyped("1")  # type: ignore[arg-type]
    untyped_or_skipped("1")  # type: ignore[arg-type]
    assert_type(plain(1), dict[str, Any] | None)
    assert_type(await awaited(1), int | None)
    assert_type(listed([len("")]), list[int] | None)
    assert_type(await generic(len("")), int | None)
    numbers: list[int | None] = [same(1), first([1])]
    texts: list[str | None] = [same(1), first(["1"])]  # type: ignore[list-item]
    exits(len(numbers + texts))
    assert_type(Account().untyped(1), Any)
    assert_type(Account().static(1), int)
    assert_type(await Account().method(1), int | None)
    assert_type(daily.format(key=1), Once)
    assert_type(locks.election("{key}").format(key=1), Election)
    assert_type(locks.rw_lock("{key}").format(key=1).read, Lock)
    if held := account.format(key=1).try_acquire():
        with held, account.take_over(held.hand_over(timedelta(minutes=5))) as taken:
            assert_type(taken, Held)
            assert_type(taken.extend(60), float)
    leader = locks.election("leader", renew=False)
    assert_type(leader.acquire(wait=5), Held)
    assert_type(await leader.acquire_async(wait=None), Held)
    leader.acquire(timeout=5)  # type: ignore[call-arg]
    leader.acquire(blocking=False)  # type: ignore[call-arg]
    leader.acquire(False)  # type: ignore[call-arg]
    await leader.acquire_async(timeout=5)  # type: ignore[call-arg]
    pyleasehold.connect(object())  # type: ignore[arg-type]
    async with locks, locks.all(["a", "b"]) as both:
        assert_type(both.fencing_tokens["a"], int)
        assert_type(await both.finish_async(awaited(1)), int | None)
        await both.finish_async(awaited)  # type: ignore[arg-type]
    with world.busy("a"), world.unavailable():
        await world.advance_async(1)
        assert_type(world.now, datetime)
