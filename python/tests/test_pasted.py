"""Every example outside Rust has a setting, and the Python ones survive its events. See `pasted/sweep.py`."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

import anyio
import anyio.to_thread
import pyleasehold
import pytest
from fastapi import HTTPException
from pasted import programs, scripts
from pasted.manual import (
    FAULTY,
    FAULTY_CANCELLATIONS,
    FAULTY_PAGE,
    Source,
    all_sources,
    block,
    file,
    guide,
    read,
    recipe,
)
from pasted.sweep import Ledger, Program, StillWorld, session, sweep
from pyleasehold.testing import World
from support import TIMEOUT, eventually

TWICE, HALF = "2 payments for one order", "half a transaction was committed"
UNLOCKED = "it worked without the lock"
LEAVES, LEAVES_EARLY = "leaves during the write", "leaves during the read"


@dataclass(frozen=True)
class Example:
    source: Source
    paste: Callable[[Source, Ledger], Program]
    # The events that it does not survive, with their faults. A comment in the example must say so.
    uncovered: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return str(self.source)


EXAMPLES = [
    Example(guide("hot-locks", "def redeem"), programs.redeem),
    Example(guide("hot-locks", "def buy"), programs.buy),
    Example(guide("outages", "def refresh"), programs.refresh, {"store is down": UNLOCKED}),
    Example(guide("python", "send_invoices"), partial(programs.script, "working", "report")),
    Example(guide("python", "send_invoices"), partial(programs.script, "sending", "invoices")),
    Example(guide("python", "def pay("), partial(programs.script, "paying", programs.ORDER)),
    Example(guide("python", "def pay_async"), programs.work_in_thread, {"shutdown during the read": HALF}),
    Example(guide("transactions", "@locks.mutex"), programs.transaction),
    Example(guide("transactions", "def return_connection"), programs.transaction),
    Example(guide("transactions", "pool.connection()"), programs.transaction),
    Example(guide("transactions", "pool.acquire()"), programs.async_transaction),
    Example(guide("transactions", "def pay(session"), programs.transaction),
    Example(guide("transactions", "@app.post"), programs.locked_session),
    Example(guide("transactions", "@app.post"), programs.charge_in_locked_session),
    Example(guide("transactions", "AsyncSession"), programs.locked_async_session),
    Example(block("docs/reference/elections.md", "def lead("), programs.leader_with_progress),
    Example(recipe("async_view"), programs.async_view),
    Example(recipe("dependency"), programs.dependency),
    Example(recipe("fenced"), programs.fenced),
    Example(recipe("leader"), programs.leader),
    Example(recipe("scheduler"), programs.scheduler),
    Example(recipe("tasks"), programs.periodic_task),
    Example(recipe("tasks"), programs.retried_task),
    Example(recipe("tasks"), programs.handed_over_task),
    Example(recipe("until_commit"), programs.until_commit),
]

SIGTERM = "SIGTERM during the write"
CONTROLS = [
    (Example(block(FAULTY_PAGE, "def redeem"), programs.redeem), "handler", LEAVES, TWICE),
    (Example(block(FAULTY_PAGE, "pool.acquire()"), programs.async_transaction), "handler", LEAVES, TWICE),
    (Example(block(FAULTY_PAGE, "@app.post"), programs.locked_session), "handler", LEAVES, TWICE),
    (Example(file(f"{FAULTY}/dependency.py"), programs.dependency), "handler", LEAVES, TWICE),
    (Example(block(FAULTY_PAGE, "def lead("), programs.leader_with_progress), "leader", SIGTERM, TWICE),
    (Example(file(f"{FAULTY}/leader.py"), programs.leader), "leader", SIGTERM, TWICE),
    (Example(file(f"{FAULTY}/retries.py"), programs.handed_over_task), "job", "loss", "the task was dropped"),
    *(
        (Example(block(FAULTY_CANCELLATIONS, part), paste), "handler", event, fault)
        for part, paste, event, fault in [
            ("def redeem", programs.redeem, LEAVES_EARLY, HALF),
            ("def pay_async", programs.work_in_thread, LEAVES_EARLY, HALF),
            ("@app.post", programs.charge_in_locked_session, LEAVES, TWICE),
            ("AsyncSession", programs.locked_async_session, LEAVES, TWICE),
        ]
    ),
]

# The tests of the command run a job's events in Go and Node. They also check that the guide's blocks are excerpts.
COMMAND_TESTS = "crates/leasehold-cli/tests/command/manual/other_languages.rs"
OTHER_LANGUAGES = [
    (file("recipes/go/lock.go"), 'panic_is_one_failed_run(&env, "./example")'),
    (file("recipes/node/lock.mjs"), 'panic_is_one_failed_run(&env, "node main.mjs")'),
    (file("recipes/go/scheduler.go"), "fn job_under_gocron_runs_on_one_of_three_replicas"),
    (file("recipes/node/scheduler.mjs"), "fn job_under_node_cron_runs_on_one_of_three_replicas"),
    (guide("other-languages", "func tick"), "fn manual_shows_excerpts_of_the_tested_files"),
    (guide("other-languages", "function tick"), "fn manual_shows_excerpts_of_the_tested_files"),
]


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_STORE", "memory:")
    # Before anyio 4.17, a cancelled request does not wait for its thread. FastAPI must be safe with those too.
    monkeypatch.setattr(anyio.to_thread, "run_sync", lambda *call, **_: asyncio.to_thread(*call))


def test_every_example_has_a_setting_whose_events_are_run() -> None:
    jobs = [it.source for it in scripts.EXAMPLES]
    jobs += [source for source, test in OTHER_LANGUAGES if test in read(COMMAND_TESTS)]
    swept, problems = [it.source for it in EXAMPLES], []
    for source in all_sources():
        if source.setting not in ("handler", "leader", "job", "fragment"):
            problems.append(f"{source}: has no setting; see CONTRIBUTING.md")
        elif source.setting == "fragment":
            if source.may_write():
                problems.append(f"{source}: does work, so it is not a fragment")
        elif source not in swept and (source.setting != "job" or source not in jobs):
            problems.append(f"{source}: no test runs the events of a {source.setting}")
    assert not problems, "\n".join(problems)


def test_no_example_that_is_run_would_pass_for_a_fragment() -> None:
    assert [str(it) for it in [*EXAMPLES, *scripts.EXAMPLES] if not it.source.may_write()] == []


@pytest.mark.parametrize("example", EXAMPLES, ids=str)
def test_example_survives_its_setting(example: Example) -> None:
    assert example.source.setting
    faults = sweep(example.source.setting, partial(example.paste, example.source))
    assert faults == example.uncovered
    risk = example.source.risk
    assert bool(risk) == bool(faults), "put <!-- risk: WORDS --> before the setting exactly if it has faults"
    comments = [line.partition("# ")[2] for line in example.source.code.splitlines()]
    assert not risk or any(risk in it for it in comments), f"no comment in the block says {risk!r}"


@pytest.mark.parametrize(("example", "setting", "event", "fault"), CONTROLS, ids=str)
def test_sweep_catches_an_old_example(example: Example, setting: str, event: str, fault: str) -> None:
    assert sweep(setting, partial(example.paste, example.source)).get(event) == fault


def test_rush_on_the_blocking_example_leaves_half_of_eight_threads_free() -> None:
    buy, ledger = programs.run(guide("hot-locks", "def buy").code)["buy"], Ledger()
    ledger.reset("read")
    with StillWorld(), ThreadPoolExecutor(8) as threads:
        try:
            requests = [threads.submit(session()(buy), ledger.pay_unless_paid) for _ in range(30)]
            eventually(lambda: sum(not it.done() for it in requests) == 4)
        finally:
            ledger.resumed.set()
    assert sorted(it.result() for it in requests) == [200] * 4 + [429] * 26


def test_leader_whose_step_hangs_still_shuts_down_and_leaves_its_lock_to_expire(
    lock_world: World, caplog: pytest.LogCaptureFixture
) -> None:
    async def step() -> None:
        has_begun.set()
        await asyncio.Future()

    async def main() -> None:
        async with module["lifespan"](module["app"]):
            await has_begun.wait()
        # After SIGTERM, uvicorn ends the process here.
        assert "has not stopped within 0 s" in caplog.text

    has_begun, module = asyncio.Event(), programs.leader_with(recipe("leader"), step)
    module["SECONDS_TO_STOP"] = 0
    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    lock_world.advance(9)
    assert module["election"].leader()
    lock_world.advance(2)
    assert not module["election"].leader()


@pytest.mark.parametrize(
    ("page", "stops"), [("docs/reference/elections.md", True), (FAULTY_CANCELLATIONS, False)]
)
def test_leader_in_a_cancelled_task_group_of_anyio_stops_after_its_step(
    lock_world: World, page: str, stops: bool
) -> None:
    async def step(token: int) -> None:
        group.cancel_scope.cancel()
        for _ in range(20):
            await lock_world.advance_async(0)
        steps.append(token)

    async def main() -> None:
        nonlocal group
        async with anyio.create_task_group() as group:
            group.start_soon(leader["main"])
        if stops:
            assert len(steps) == 1
        await lock_world.advance_async(0)
        assert (await leader["locks"].election("scheduler").leader_async() is None) == stops

    group, steps, leader = None, [], programs.run(block(page, "def lead(").code, step=step)
    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


async def releases_early(held: pyleasehold.Held, world: World) -> None:
    await held.release_async()


async def hands_over(held: pyleasehold.Held, world: World) -> None:
    await held.hand_over_async()


async def outlives_a_loss(held: pyleasehold.Held, world: World) -> None:
    world.lose(held.name)
    await world.advance_async(60)
    raise HTTPException(418)


async def is_cancelled(held: pyleasehold.Held, world: World) -> None:
    asyncio.current_task().cancel()
    await asyncio.Future()


async def ends_in_an_outage(held: pyleasehold.Held, world: World) -> None:
    world._world.unavailable(True)  # until the World is closed


@pytest.mark.parametrize(
    ("work", "expected"),
    [
        (releases_early, 200),
        (hands_over, 200),
        (outlives_a_loss, 418),
        (is_cancelled, None),
        (ends_in_an_outage, 200),
    ],
)
def test_dependency_releases_however_an_async_handler_ends(
    lock_world: World, work: Callable[..., Awaitable[None]], expected: int | None
) -> None:
    module, holds = programs.load(file("python/recipes/dependency.py")), []
    account = module["Account"]

    @module["app"].post("/{account_id}")
    async def handler(held: account) -> None:
        holds.append(held)
        await work(held, lock_world)

    async def main() -> int | None:
        request = asyncio.ensure_future(programs.served(module, "/7").call())
        await asyncio.wait([request], timeout=TIMEOUT)
        assert [it.status for it in holds] == ["released"]
        return None if request.cancelled() else request.result()

    assert asyncio.run(main()) == expected


@pytest.mark.parametrize("end", ["release", "hand_over"])
def test_def_handler_ends_its_hold_after_the_block(lock_world: World, end: str) -> None:
    module = programs.load(file("python/recipes/dependency.py"))
    account = module["Account"]

    @module["app"].post("/{account_id}")
    def handler(held: account) -> None:
        with held, pytest.raises(RuntimeError, match="enclosing"):
            getattr(held, end)()
        getattr(held, end)()

    assert asyncio.run(programs.served(module, "/7").call()) == 200
