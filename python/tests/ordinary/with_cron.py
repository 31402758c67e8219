"""A crontab on two runners, in real time. Each minute is quiet until its event, which comes just before the next tick."""

import json
import time
from collections import Counter
from datetime import datetime
from pathlib import Path

from support import TIMEOUT, command, eventually, printed

# `report` is due right after the event. `backup` runs through the event, until the test lets it end.
CRONTAB = """
CRON_TZ=UTC

# leasehold: --max-time 2h --retry-failed report
* * * * *  echo "report $LEASEHOLD_TICK" >> runs

# leasehold: --max-time 2h --retry-failed backup
* * * * *  echo "backup $LEASEHOLD_TICK" >> runs; until [ -e "end-$LEASEHOLD_TICK" ]; do sleep 0.5; done
"""
JOBS = ("report", "backup")
SECONDS_BEFORE_THE_TICK = 3


def runs():
    return [tuple(line.split()) for line in Path("runs").read_text().split("\n")[:-1]]


def ticks(job):
    return [tick for name, tick in runs() if name == job]


def test_cron(store, start):
    def launch():
        return [start(*command(store.url, "cron", "crontab"), stdout=None) for _ in range(2)]

    def deploy():
        # A second signal to an older runner would stop its job.
        for runner in runners[-2:]:
            runner.terminate()
        runners.extend(launch())

    def states(job, since):
        history = printed(*command(store.url, "jobs", "history", "--json", job))
        return Counter(
            it["state"] for it in map(json.loads, history) if it["started_unix_ms"] >= since * 1000
        )

    Path("crontab").write_text(CRONTAB)
    Path("runs").touch()
    runners = launch()
    eventually(lambda: ticks("backup"), 2 * TIMEOUT)
    # The deploy that clears the cache comes early in its minute. The flush erases the schedules, so new runners
    # would not catch up on a tick that they had just missed.
    store.wait_until_protected("backup")
    store.flush()
    assert not store.grants("backup"), "a rival got the backup's lock"
    deploy()
    for event in deploy, store.restart, store.fail_over:
        tick = ticks("backup")[-1]
        next_tick = datetime.fromisoformat(tick).timestamp() + 60
        time.sleep(max(0, next_tick - SECONDS_BEFORE_THE_TICK - time.time()))
        event()
        eventually(lambda tick=tick: any(it > tick for it in ticks("report")))
        Path(f"end-{tick}").touch()
        eventually(lambda tick=tick: ticks("backup")[-1] > tick)
    for runner in runners:
        runner.terminate()
    Path(f"end-{ticks('backup')[-1]}").touch()
    assert [runner.wait(TIMEOUT) for runner in runners] == [0] * 6

    first = datetime.fromisoformat(ticks("backup")[0]).timestamp()
    minutes = {
        job: [(datetime.fromisoformat(tick).timestamp() - first) / 60 for tick in ticks(job)] for job in JOBS
    }
    assert minutes["backup"] == [0, 1, 2, 3]
    assert states("backup", since=0) == {"succeeded": 4}
    # The flush has erased the record of the earlier reports, so they may have run again.
    assert [it for it in minutes["report"] if it > 0] == [1, 2, 3]
    assert states("report", since=first + 60) == {"succeeded": 3}
