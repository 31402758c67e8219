"""An operator deals with a service that hangs, using only the commands of the troubleshooting page."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from pasted.manual import block, guide, read
from support import TIMEOUT, eventually, waiters

PAGE = "docs/reference/trouble.md"
NAME = "lock:order:7"
BANK = """
import sys, threading

def charge(*_):
    with open("ledger", "a") as ledger:
        ledger.write(sys.argv[1] + "\\n")
    if sys.argv[1] == "half":
        threading.Event().wait()
"""


def test_operator_finds_the_function_and_repairs_before_the_queue(start, tmp_path):
    url = os.environ["LEASEHOLD_TEST_STORE"]
    # The guide's callers give up sooner than an operator can act.
    service = guide("python", "def pay(order_id)").code.replace("wait=5", "wait=170")
    prelude = f"import pyleasehold\nfrom bank import charge as print\nlocks = pyleasehold.connect({url!r})\n"
    (tmp_path / "shop.py").write_text(prelude + service)
    (tmp_path / "bank.py").write_text(BANK)
    ledger, log = tmp_path / "ledger", tmp_path / "log"
    folder = Path(os.environ["LEASEHOLD_TEST_COMMAND"]).parent
    shell = os.environ | {
        "PATH": f"{folder}:{os.environ['PATH']}",
        "LEASEHOLD_STORE": url,
        "SUDO_USER": "ann",
    }
    shell["NAME"] = NAME

    def type_in(line):
        done = subprocess.run(
            ["bash", "-c", line], env=shell, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
        assert done.returncode == 0, done
        return done.stdout

    def as_printed(line):
        assert f"`{line}`" in read(PAGE)
        return re.sub(r"NAME|PID", r'"$\g<0>"', line)

    with log.open("w") as errors:
        stuck = start(sys.executable, "shop.py", "half", cwd=tmp_path, stderr=errors)
    eventually(lambda: ledger.exists() and ledger.read_text())
    callers = []
    for caller in ("first", "second"):
        callers.append(start(sys.executable, "shop.py", caller, cwd=tmp_path))
        eventually(lambda: waiters(url, NAME) == len(callers))

    shown = dict(re.findall(r"^(\w+) +(.*)", type_in(as_printed("leasehold show NAME")), re.MULTILINE))
    assert f'label="{shown["label"]}"' in service
    shell["TOKEN"], shell["PID"] = shown["token"], shown["holder"].rpartition(":")[2]
    assert shell["PID"] == str(stuck.pid)
    assert "shop.py" in type_in("COLUMNS=1000 " + as_printed("ps -fp PID"))

    break_it, kill, renew, release, show = block(PAGE, "$HANDLE").code.splitlines()
    breaker = start("bash", "-c", f"exec {break_it}", env=shell, stderr=subprocess.STDOUT)
    place = eventually(lambda: re.search(r"had not finished .* at=(.*)", log.read_text()))[1]
    line = (prelude + service).split('print("paying')[0].count("\n") + 1
    has_gil = getattr(sys, "_is_gil_enabled", lambda: True)()
    assert place.startswith(f"__main__.pay:{line} > bank.charge:8") or not has_gil
    shell["HANDLE"] = eventually(lambda: re.search(r"^handle +(\S+)", type_in(show), re.MULTILINE))[1]
    eventually(lambda: "it was broken by ann@" in log.read_text())
    breaker.send_signal(signal.SIGINT)
    breaker.wait(TIMEOUT)

    type_in(kill)
    assert stuck.wait(TIMEOUT) == -signal.SIGKILL
    type_in(renew)
    assert waiters(url, NAME) == 2
    ledger.write_text(ledger.read_text() + "repair\n")
    type_in(release)
    assert [it.wait(TIMEOUT) for it in callers] == [0, 0]
    assert ledger.read_text().split() == ["half", "repair", "first", "second"]

    broken = re.search(r"^broken .*", type_in(show), re.MULTILINE)[0]
    assert re.search(
        rf"by ann@\S+:{breaker.pid}: it hangs \(it was held by {re.escape(shown['holder'])}\b", broken
    )
