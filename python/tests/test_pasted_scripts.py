"""The manual's shell examples for jobs and CI, with work that succeeds, work that fails, and a busy lock."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from pasted.scripts import CONTROLS, DEPLOY, EXAMPLES, Example, Host, fault_after_failure
from support import eventually

every_example = pytest.mark.parametrize("example", EXAMPLES, ids=str)


@every_example
def test_work_is_done_and_the_lock_released(tmp_path: Path, example: Example) -> None:
    host = Host(tmp_path, example)
    assert host.run()
    assert host.count("writes") == example.writes
    assert not any(host.show("holder"))


@every_example
def test_failure_is_reported_and_frees_the_lock(tmp_path: Path, example: Example) -> None:
    assert fault_after_failure(Host(tmp_path, example)) is None


@pytest.mark.parametrize(("example", "fault"), CONTROLS, ids=str)
def test_failure_shows_the_fault_of_a_faulty_example(tmp_path: Path, example: Example, fault: str) -> None:
    assert fault_after_failure(Host(tmp_path, example)) == fault


@every_example
def test_no_work_is_done_while_the_lock_is_busy(tmp_path: Path, example: Example) -> None:
    host = Host(tmp_path, example)
    with ThreadPoolExecutor() as pool, host.busy():
        job = pool.submit(host.run)
        eventually(lambda: job.done() or any(host.show("waiters")))
        assert host.count("attempts") == 0
        is_skipped = job.done()
    assert job.result()
    assert host.count("writes") == (0 if is_skipped else example.writes)


def test_cancelled_deployment_keeps_its_lock(tmp_path: Path) -> None:
    host = Host(tmp_path, DEPLOY)
    assert not host.run(cancel_at="./deploy")
    assert all(host.show("holder"))
