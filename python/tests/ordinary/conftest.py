"""Each test has a Redis of its own. mod.rs starts PostgreSQL for those that need it."""

import os
from pathlib import Path

import psycopg
import pytest
from events import Redis, reserve_port

HERE = Path(__file__).parent


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    """Programs run in the test's folder, and can import the recipes and these files."""
    folders = [os.environ["PYTHONPATH"], HERE, HERE.parent, HERE.parents[1] / "recipes", tmp_path]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, folders)))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def port(monkeypatch):
    with reserve_port() as reservation:
        host, port = reservation.getsockname()
        monkeypatch.setenv("LEASEHOLD_STORE", f"redis://{host}:{port}")
        yield port


@pytest.fixture
def store(port, start, tmp_path):
    return Redis(start, tmp_path, port)


@pytest.fixture
def database():
    with psycopg.connect(os.environ["LEASEHOLD_TEST_POSTGRES"], autocommit=True) as connection:
        yield connection
