"""Runs a shell example as a CI server or scheduler does: each step in its own `bash -e`, with the real command."""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from support import TIMEOUT

from .manual import FAULTY_PAGE, Source, block, blocks, guide, read

# Stands in for each of the reader's programs. `restart-app` must also name a live process.
WORK = """#!/bin/sh
echo >>attempts
echo "$TEST_PID" >app.pid
[ ! -e broken ] || exit 1
echo >>writes
"""
# The checkout is the newest commit.
GIT = "#!/bin/sh\necho same\n"


@dataclass(frozen=True)
class Step:
    script: str
    # As in GitHub Actions.
    condition: str = "success()"
    id: str = ""


@dataclass(frozen=True)
class Example:
    source: Source
    locks: list[str]
    steps: list[Step]
    writes: int = 1

    def __str__(self) -> str:
        return str(self.source)


def commands(source: Source) -> list[str]:
    return [line[2:] for line in source.code.splitlines() if line.startswith(("$ ", "> "))]


def console(source: Source, *locks: str, writes: int = 1) -> Example:
    return Example(source, list(locks), [Step("\n".join(commands(source)))], writes)


def workflow(source: Source, lock: str) -> Example:
    steps = []
    for text in re.split(r"^  - ", source.code, flags=re.MULTILINE)[1:]:
        keys = dict(re.findall(r"^ *(\w+): (.*)", text, re.MULTILINE))
        script = keys["run"].replace("${{ job.check_run_id }}", "$$")
        steps.append(Step(script, keys.get("if", "success()").strip("${} "), keys.get("id", "")))
    return Example(source, [lock], steps)


def runner_line(source: Source, crontab: str) -> Example:
    """What `leasehold cron` does at a tick, without the wait for one."""
    [(options, schedule, job)] = re.findall(r"^# leasehold: (.*)\n((?:\S+ ){5}) *(.*)", crontab, re.MULTILINE)
    shell = dict(re.findall(r"^(\w+)=(.*)", crontab, re.MULTILINE)).get("SHELL", "/bin/sh")
    script = f"leasehold run --cron '{schedule.strip()}' --time-zone UTC {options} -- {shell} -c {shlex.quote(job)}"
    return Example(source, [options.split()[-1]], [Step(script)])


def three_containers() -> Example:
    source = guide("examples", "greetings")
    [printf] = [it for it in commands(source) if it.startswith("printf")]
    crontab = "\n".join(shlex.split(printf)[2:-1])
    return runner_line(source, crontab.replace("echo hello", "./greet"))


def scheduler_line(piped_in: str | None = None) -> Example:
    """The line for the reader's own cron, optionally with a page's advice for a pipe."""
    source = guide("cron", "PATH=")
    script = source.code.splitlines()[1].split(maxsplit=5)[5]
    if piped_in:
        [advice] = re.findall(r"`([^`\n]*make-report \| gzip[^`\n]*)`", read(piped_in))
        script = script.replace("-- ./make-report", advice)
    return Example(source, ["report"], [Step(script)])


def one_replica() -> Example:
    """The block's second command only imitates five hosts."""
    source = guide("scripts", "replica()")
    return Example(source, ["migrate"], [Step(f"{commands(source)[0]}\nreplica")])


def rerun_deployment() -> Example:
    [source] = [
        it for it in blocks("docs/guides/scripts.md") if it.code.startswith("$ leasehold run deploy -c")
    ]
    definition = commands(guide("scripts", "if_newest="))[:-1]
    return Example(source, ["deploy"], [Step("\n".join(definition + commands(source)))])


DEPLOY = workflow(guide("scripts", "leasehold acquire"), "deploy")
TENANTS = "lock:tenant:a", "lock:tenant:b"
EXAMPLES = [
    console(guide("other-languages", "./invoices"), "invoices"),
    console(guide("scripts", "--quiet-if-busy --max-time"), "sync"),
    console(guide("scripts", "sync:queue"), "sync"),
    one_replica(),
    console(guide("scripts", "./backfill"), "backfill"),
    DEPLOY,
    console(guide("scripts", "if_newest="), "deploy"),
    rerun_deployment(),
    console(guide("scripts", "./restart-app"), "app", writes=2),
    console(guide("scripts", "xargs"), *TENANTS, writes=4),
    runner_line(guide("cron", "CRON_TZ"), guide("cron", "CRON_TZ").code),
    scheduler_line(),
    scheduler_line("docs/guides/cron.md"),
    three_containers(),
]
FAULTY_DEPLOY = console(block(FAULTY_PAGE, "leasehold acquire"), "deploy")
CONTROLS = [
    (FAULTY_DEPLOY, "the lock is still held"),
    (replace(FAULTY_DEPLOY, steps=list(map(Step, commands(FAULTY_DEPLOY.source)))), "the lock is still held"),
    (console(block(FAULTY_PAGE, "xargs"), *TENANTS), "the failure was not reported"),
    (scheduler_line(FAULTY_PAGE), "the failure was not reported"),
]


class Host:
    """A directory with the reader's programs, and a store of its own."""

    def __init__(self, folder: Path, example: Example) -> None:
        self.folder, self.example = folder, example
        names = {it for step in example.steps for it in re.findall(r"\./([\w-]+)", step.script)}
        for name, text in (dict.fromkeys(names, WORK) | {"git": GIT}).items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o755)
        (folder / "leasehold").symlink_to(os.environ["LEASEHOLD_TEST_COMMAND"])
        for name in ("attempts", "writes", "variables"):
            (folder / name).touch()
        self.environment = {
            "PATH": f"{folder}:{os.environ['PATH']}",
            "LEASEHOLD_CONFIG": "/dev/null",
            "LEASEHOLD_STORE": f"sqlite:{folder}/locks.db",
            "CI_JOB_ID": "1",
            "GITHUB_ENV": str(folder / "variables"),
            "TEST_PID": str(os.getpid()),
        }

    def count(self, name: str) -> int:
        return len((self.folder / name).read_text())

    def shell(self, script: str) -> subprocess.CompletedProcess[str]:
        variables = dict(it.split("=") for it in (self.folder / "variables").read_text().split())
        return subprocess.run(
            ["bash", "-e", "-c", script],
            cwd=self.folder,
            env=self.environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def run(self, cancel_at: str | None = None) -> bool:
        """Returns whether all steps succeeded. The job is cancelled in the step that has the script `cancel_at`."""
        facts = {"success()": True, "!cancelled()": True, "always()": True}
        for step in self.example.steps:
            terms = step.condition.split(" && ")
            # Without a function in its condition, a step needs the earlier ones to have succeeded.
            is_due = all(facts[it] for it in terms) and ("()" in step.condition or facts["success()"])
            has_succeeded = is_due and step.script != cancel_at and self.shell(step.script).returncode == 0
            facts[f"steps.{step.id}.outcome == 'success'"] = has_succeeded
            if step.script == cancel_at:
                facts["!cancelled()"] = False
            if is_due and not has_succeeded:
                facts["success()"] = False
        return facts["success()"]

    def show(self, key: str) -> list[object]:
        shown = (self.shell(f"leasehold show --json {it}").stdout for it in self.example.locks)
        return [json.loads(it)[key] for it in shown]

    @contextmanager
    def busy(self) -> Iterator[None]:
        taken = self.shell(f"leasehold acquire --ttl 1h {' '.join(self.example.locks)} >rival")
        assert taken.returncode == 0
        try:
            yield
        finally:
            self.shell("leasehold release - <rival")


def fault_after_failure(host: Host) -> str | None:
    (host.folder / "broken").touch()
    has_succeeded = host.run()
    assert host.count("attempts")
    (host.folder / "broken").unlink()
    if has_succeeded:
        return "the failure was not reported"
    if any(host.show("holder")):
        return "the lock is still held"
    if host.run() and not host.count("writes"):
        return "the failure was recorded as a success"
    return None
