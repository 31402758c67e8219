"""A periodic Celery task that skips itself while another worker runs it for the same account.

LEASEHOLD_STORE=redis://localhost CELERY_BROKER_URL=redis://localhost celery --app tasks worker

The running task may have missed a recent change, which then waits for the next period. If you queue a task for each
change, use retries.py, which does not skip it.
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
