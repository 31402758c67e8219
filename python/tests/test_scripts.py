"""Plain scripts, each in a new process that has imported nothing else. pytest itself has imported `logging`."""

import sys
import textwrap

import pytest
from support import run

# `warn` makes the library log a warning, which a background thread delivers.
PRELUDE = """
import os, sys
import pyleasehold

url, name = sys.argv[1:]

def warn(name):
    polling = pyleasehold.connect(url + ("&" if "?" in url else "?") + "line=no")
    with polling.mutex(name, max_queue=1):
        pass

def use(name):
    locks = pyleasehold.connect(url)
    with locks.mutex(name):
        pass
    held = locks.mutex(name).acquire()
    try:
        # Long enough for the wait to look for signals.
        locks.mutex(name, wait=0.2).acquire()
    except (pyleasehold.Busy, pyleasehold.OutcomeUnknown):
        held.release()
    locks.close()

def in_child(work):
    if (child := os.fork()) == 0:
        work()
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
"""

# Leaves another thread in the middle of `import MODULE`, with an empty module in `sys.modules`.
STUCK_IMPORT = """
import _thread
from importlib.machinery import ModuleSpec

begun, never = _thread.allocate_lock(), _thread.allocate_lock()
begun.acquire()
never.acquire()

class Stuck:
    def find_spec(self, name, path, target=None):
        return ModuleSpec(name, self) if name == MODULE else None

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        begun.release()
        never.acquire()

assert MODULE not in sys.modules
sys.meta_path.insert(0, Stuck())
_thread.start_new_thread(__import__, (MODULE,))
begun.acquire()
"""


@pytest.fixture
def script(redis_url, name):
    def script(*parts):
        code = "\n".join(textwrap.dedent(part) for part in (PRELUDE, *parts))
        # Without `site`, which can import anything. Python warns of every fork in a process with threads.
        done = run(sys.executable, "-S", "-W", "ignore:This process", "-c", code, redis_url, name)
        assert done.returncode == 0, done
        return done

    return script


def test_notice_reaches_a_script_that_listens(script):
    done = script("import logging; logging.basicConfig(level=logging.INFO); use(name)")
    assert "evict" in done.stderr


def test_notice_that_nobody_listens_to_has_no_effect(script):
    done = script("""
        use(name)
        pyleasehold._process.flush_logs()
        use(name)
        in_child(lambda: use(name))
        assert "logging" not in sys.modules
    """)
    assert (done.stdout, done.stderr) == ("", "")


def test_warning_is_printed_as_logging_would_print_it(script):
    code = """
        warn(name + "-é")
        pyleasehold._process.flush_logs()
        print("logging" in sys.modules)
    """
    plain, with_logging = script(code), script("import logging", code)
    assert (plain.stdout, with_logging.stdout) == ("False\n", "True\n")
    assert "-é" in plain.stderr
    assert plain.stderr == with_logging.stderr


@pytest.mark.parametrize("stream", ["None", "io.StringIO()", "open(os.devnull, 'w'); sys.stderr.close()"])
def test_warning_follows_a_replaced_stderr(script, stream):
    done = script(f"import io; sys.stderr = {stream}", "warn(name)")
    assert done.stderr == ""


def test_stderr_that_cannot_flush_fails_no_call(script):
    code = """
        class Tee:
            write = sys.stdout.write
        sys.stderr = Tee()
        pyleasehold.connect(url).once(name, per="1day", slot="a", time_zone="UTC")
        sys.stderr = sys.__stderr__
    """
    assert "time_zone has no effect" in script(code).stdout


@pytest.mark.parametrize("module", ["logging", "asyncio", "multiprocessing", "gevent", "eventlet"])
def test_calls_work_while_another_thread_imports(script, module):
    done = script(
        f"MODULE = {module!r}",
        STUCK_IMPORT,
        """
        use(name)
        warn(name + "-parent")
        in_child(lambda: (use(name), warn(name + "-child")))
        """,
    )
    assert "-parent" in done.stderr and "-child" in done.stderr
    assert "Error" not in done.stderr
