"""A Celery task that skips itself while another worker runs it for the same account.

LEASEHOLD_STORE=redis://localhost CELERY_BROKER_URL=redis://localhost celery --app tasks worker
"""

import os

import pyleasehold
from celery import Celery, Task
from celery.signals import worker_process_shutdown

app = Celery("tasks")
locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])


@worker_process_shutdown.connect
def close_locks(**_: object) -> None:
    """Celery's child processes run no exit handlers."""
    locks.close()


def synchronize(account_id, fencing_token):
    """Your work."""


# The lock is renewed for as long as the task runs, and outlives a killed worker by at most `ttl`.
@app.task(bind=True, max_retries=None)
def sync_account(task: Task, account_id: int) -> str | None:
    lock = locks.mutex(f"lock:sync:{account_id}", ttl=10, label=task.request.id)
    if held := lock.try_acquire():
        with held:
            synchronize(account_id, held.fencing_token)
        return "done"
    if any(holder.label != task.request.id for holder in lock.holders()):
        return None
    # With `acks_late`, a killed worker's task comes again and meets its own lock. A skip would lose the work.
    raise task.retry(countdown=2)
