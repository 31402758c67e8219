"""An application's own tests. They connect at import, flush between tests, and start a Redis for each module."""

import re
import sys
from pathlib import Path

import pytest
from events import QUIET_SECONDS
from support import TIMEOUT

APPLICATION = """
import os
import pyleasehold
from pasted.manual import guide

locks = pyleasehold.connect(os.environ["LEASEHOLD_STORE"])
exec(guide("python", "def pay(").code.partition("\\ntry:")[0])
exec(guide("hot-locks", "def redeem").code)

@locks.mutex("lock:invoice:{user_id}").skip_if_busy
def invoice(user_id):
    return "sent"

@locks.once("digest", per="1day", time_zone="UTC")
def send_digest():
    return "sent"
"""

CONFTEST = """
import os, urllib.parse
import pytest, subprocess
from events import ADDRESS, Server

@pytest.fixture(scope="module")
def server(tmp_path_factory):
    port = urllib.parse.urlsplit(os.environ["LEASEHOLD_STORE"]).port
    def start(*command, **options): return subprocess.Popen(command, **options)
    server = Server(start, tmp_path_factory.mktemp("redis") / "data", ADDRESS, port)
    server.launch("--save", "")
    yield server.client
    server.process.terminate()
    server.process.wait()

@pytest.fixture(autouse=True)
def flush(server):
    server.flushall()
"""

HEADER = "import asyncio, time\nfrom shop import *\n"
TESTS = [
    "def test_skip(): assert invoice(7) == 'sent'",
    "def test_try():\n  with locks.mutex('a').try_acquire(): assert locks.mutex('a').try_acquire() is None",
    "def test_short_wait(): assert asyncio.run(redeem(lambda: asyncio.sleep(0))) == 200",
    "def test_pay(capsys): pay(7); assert capsys.readouterr().out == 'paying order 7\\n'",
    "def test_job(): assert send_digest() == 'sent'",
]


@pytest.mark.parametrize("pause", [0, QUIET_SECONDS], ids=["quick", "full"])
def test_pytest(port, start, pause):
    Path("shop.py").write_text(APPLICATION)
    Path("conftest.py").write_text(CONFTEST)
    Path("pytest.ini").touch()
    # Each kind of call is the first to meet a new server in one of the modules.
    for first in range(len(TESTS)):
        tests = TESTS[first:] + TESTS[:first]
        if first == 2:
            tests.insert(2, f"def test_without_a_lock(): time.sleep({pause})")
        Path(f"test_{first}.py").write_text(HEADER + "\n".join(tests))
    suite = start(sys.executable, "-m", "pytest", "-q", "--tb=line", "--basetemp=tmp", "-p", "no:anyio")
    output = suite.communicate(timeout=pause + 2 * TIMEOUT)[0].decode()
    print(output)
    counts = re.findall(r"(\d+) (passed|failed|error|skipped)", output.splitlines()[-1])
    assert counts == [(str(len(TESTS) ** 2 + 1), "passed")]
