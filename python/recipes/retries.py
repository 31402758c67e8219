"""Celery tasks that try again later instead of blocking a worker, and one that is handed its lock.

LEASEHOLD_STORE=redis://localhost CELERY_BROKER_URL=redis://localhost celery --app retries worker
"""

import os

import pyleasehold
from celery import Celery
from celery.signals import worker_process_shutdown

app = Celery("retries")
locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])
# If the store has the option `grace`, it does not protect the long hand-over below.
# A task that hangs keeps the lock, and the others run out of retries. Set Celery's `task_time_limit`, which kills it.
account = locks.mutex("lock:account:{account_id}", wait=0, beyond_grace=True)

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
