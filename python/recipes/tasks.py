"""Celery tasks that take a lock without blocking a worker. Copy the set-up, and the task that fits your work:

- `sync_account` is periodic, and skips itself while another worker runs it. The running task may have missed a recent
  change, which then waits for the next period.
- `settle_account` tries again later instead, so use it if you queue a task for each change.
- `queue_once` takes the lock first and hands it to its task, so that at most one is queued.

LEASEHOLD_STORE=redis://localhost CELERY_BROKER_URL=redis://localhost celery --app tasks worker
"""

import os

import pyleasehold
from celery import Celery, Task
from celery.signals import worker_process_shutdown

app = Celery("tasks")
locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])

PASSING = (pyleasehold.Busy, pyleasehold.LockLost, pyleasehold.Unavailable, pyleasehold.OutcomeUnknown)
# Every task that takes a lock needs this, because locking fails while the store is down.
RETRY = {
    "autoretry_for": PASSING,
    "retry_backoff": True,
    # A broker on the same Redis is down too, so `retry_policy` keeps trying to queue the retry, for a minute.
    "retry_kwargs": {"max_retries": 12, "retry_policy": {"max_retries": 300}},
}


@worker_process_shutdown.connect
def close_locks(**_: object) -> None:
    """Celery's child processes run no exit handlers."""
    locks.close()


def synchronize(account_id, fencing_token):
    """Your work. It must be safe to repeat: a message that is delivered twice runs twice, one after the other."""


# The lock outlives a killed worker by at most `ttl`. Without `max_hold`, a task that hangs would make all later
# ones skip. It does not stop the task, so set Celery's `task_time_limit` below it.
@app.task(bind=True, max_retries=None, **RETRY)
def sync_account(task: Task, account_id: int) -> str | None:
    lock = locks.mutex(f"lock:sync:{account_id}", ttl=10, max_hold=3600, label=task.request.id)
    if held := lock.try_acquire():
        with held:
            synchronize(account_id, held.fencing_token)
        return "done"
    if any(holder.label != task.request.id for holder in lock.holders()):
        return None
    # With `acks_late`, a killed worker's task comes again and meets its own lock. A skip would lose the work.
    raise task.retry(countdown=2)


# If the store has the option `grace`, it does not protect the long hand-over below.
# A task that hangs keeps the lock, and the others run out of retries. Set Celery's `task_time_limit`, which kills it.
account = locks.mutex("lock:account:{account_id}", wait=0, beyond_grace=True)


def settle(account_id: int, held: pyleasehold.Held) -> None:
    """Your work. It must be safe to repeat, because a loss can be noticed after it has finished."""


# Each attempt takes the lock anew, and nothing is held in between.
@app.task(**RETRY)
@account
def settle_account(account_id: int) -> None:
    settle(account_id, pyleasehold.current())


def queue_once(account_id: int) -> None:
    """Queues a task, or raises `Busy` while another for this account is queued or running."""
    lock = account.format(account_id=account_id)
    with lock as held:
        handle = held.hand_over(ttl=600)  # the longest time in the queue
    try:
        settle_handed_over.delay(account_id, handle)
    except Exception:
        lock.take_over(handle).release()
        raise


# After an outage, a retry uses the handle again. A new task would find the lock busy until the handle expires.
@app.task(**RETRY)
def settle_handed_over(account_id: int, handle: str) -> None:
    try:
        with account.format(account_id=account_id).take_over(handle) as held:
            settle(account_id, held)
    except pyleasehold.LockLost:
        # A handle works once, and expires. If the message is late or comes again after a crash, or if the lock
        # is lost, the work is still due.
        settle_account.delay(account_id)
