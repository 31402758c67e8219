"""Fixtures. tests/main.rs starts the servers, and names them in the environment."""

import os
import signal
import subprocess
import sysconfig
import uuid
from contextlib import suppress

import pyleasehold
import pytest
import redis


def pytest_runtest_setup(item):
    if "gevent" in item.name and sysconfig.get_config_var("Py_GIL_DISABLED"):
        pytest.skip("gevent has no wheels for a free-threaded Python")


@pytest.fixture
def redis_url():
    return os.environ["LEASEHOLD_TEST_REDIS"]


@pytest.fixture
def server(redis_url):
    with redis.Redis.from_url(redis_url) as client:
        yield client


@pytest.fixture
def locks(redis_url):
    return pyleasehold.connect(redis_url)


@pytest.fixture
def name():
    return f"test-{uuid.uuid4().hex}"


@pytest.fixture
def start():
    """Starts programs with pipes, and kills them and their children after the test."""
    started = []

    def start(*command, **options):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        started.append(subprocess.Popen(command, start_new_session=True, **pipes | options))
        return started[-1]

    yield start
    for process in started:
        with process, suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
