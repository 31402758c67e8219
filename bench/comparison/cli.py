"""Measures Leasehold beside raw redis-rs and other lock libraries. See bench/README.md."""

import argparse
import math
import os
import platform
import re
import resource
import shlex
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from subprocess import SubprocessError

from . import faults, install, overload, plots, tables
from .clients import LIBRARIES, library_of
from .processes import BenchError, output
from .results import Results
from .run import Grid, Run
from .scenarios import COMMANDS, SCENARIOS

CLIENTS = list(dict.fromkeys([*LIBRARIES, *COMMANDS]))
FAILURES = (BenchError, SubprocessError, OSError)
# The features of the Rust client that a scenario needs.
FEATURES = {"sqlite": "sqlite", "overload-sqlite": "sqlite", "faults": "postgres", "features": "features"}
# These need PostgreSQL, and no other store in the Rust client.
GRACE = {"grace", "one-shot", "reclaim"}
# These need `Guard::spawn`, and the Rust client's feature `handlers`.
HANDLERS = {"sale", "spawn"}
# These share one build of the Rust client, for all their stores.
OPEN_LOOP = {
    "durable",
    "durable-rush",
    "durable-waiting",
    "etcd-crowd",
    "etcd-long-queue",
    "etcd-queues",
    "overload-distant",
    "overload",
    "overload-postgres",
    "overload-etcd",
    "overload-quorum",
    "peers",
    "rush",
    "quorum-contention",
    "quorum-faults",
    "quorum-slow",
    "quorum-regions",
    "quorum-mixed",
    "quorum-commands",
    "quorum-burst",
    "stuck",
    "timeouts",
    *HANDLERS,
}
# These need Consul, and no other store in the Rust client.
CONSUL = {"overload-consul", *(name for name in SCENARIOS if name.startswith("consul-"))}
# These need requests that the clients of earlier commits lack.
DROPPING = {"dropped", "delayed-dropped", "service"}
# These need more than the Rust client with mutexes on Redis.
WITHOUT_COMMITS = {
    "command",
    "python",
    "python-rush",
    "modes",
    "holders",
    "peers",
    "reclaim",
    *(FEATURES.keys() - {"faults"}),
    *DROPPING,
    *HANDLERS,
}

# The clients of each chosen scenario.
Plan = dict[str, list[str]]


def commits(revisions: str) -> list[str]:
    """Resolves names such as `HEAD~2`, so that a saved build always means the same code."""
    found = []
    for revision in revisions.split(","):
        resolve = ["rev-parse", "--quiet", "--verify", "--short", f"{revision}^{{commit}}"]
        try:
            found.append(output("git", "-C", install.ROOT, *resolve))
        except FAILURES:
            raise argparse.ArgumentTypeError(f"{revision!r} is not a commit of this repository") from None
    return list(dict.fromkeys(found))


def counts(text: str) -> list[int]:
    return [int(part) for part in text.split(",")]


def factors(text: str) -> list[float]:
    return [float(part) for part in text.split(",")]


def parse() -> tuple[argparse.Namespace, Plan]:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("scenarios", nargs="*", metavar="SCENARIO", help=f"{', '.join(SCENARIOS)} (default: all)")
    add("--only", metavar="CLIENT,...", default=",".join(CLIENTS), help=", ".join(CLIENTS))
    add("--commits", type=commits, default=[], metavar="COMMIT,...", help="earlier versions, as more peers")
    add("--rounds", type=int, metavar="N", help="the default depends on the scenario")
    add("--seconds", type=float, metavar="S", help="per client and round; the TTL in held, holders, recovery")
    add("--locks", default="mutex,semaphore", metavar="KIND,...", help="in overload, aged (%(default)s)")
    add("--processes", type=counts, default="1,8,64", metavar="N,...", help="in overload, sale (%(default)s)")
    add("--loads", type=factors, default="0.5,2,10", metavar="X,...", help="times the capacity (%(default)s)")
    add(
        "--rates",
        type=counts,
        default=list(overload.RUSH_RATES),
        metavar="N,...",
        help="in rush (%(default)s)",
    )
    add("--no-variants", action="store_true", help="in rush: only Leasehold's default options")
    add("--faults", default=",".join(faults.FAULTS), metavar="FAULT,...", help="in faults (%(default)s)")
    add("--url-options", default="", metavar="A=B", help="appended to Leasehold's Redis URLs")
    add("--leasehold", type=Path, metavar="PATH", help="use this command instead of building it")
    add("--wheel", type=Path, metavar="PATH", help="use this Python package instead of building it")
    add("--save", type=Path, metavar="FILE", default=install.HOME / "results.json", help="raw results (JSON)")
    add("--load", type=Path, metavar="FILE", help="report saved results instead of measuring")
    add("--plots", type=Path, metavar="FOLDER", help="draw SVG plots there")
    options = parser.parse_args()
    only = options.only.split(",")
    options.grid = Grid(
        options.locks.split(","),
        options.processes,
        options.loads,
        options.rates,
        not options.no_variants,
        options.faults.split(","),
    )
    for given, known in (
        (options.scenarios, list(SCENARIOS)),
        (only, CLIENTS),
        (options.grid.locks, list(overload.PERMITS)),
        (options.grid.faults, list(faults.FAULTS)),
    ):
        if unknown := [name for name in given if name not in known]:
            parser.error(f"{unknown[0]!r} is not one of {', '.join(known)}")
    numbers = (options.rounds, options.seconds, *options.processes, *options.loads, *options.rates)
    if any(value is not None and not 0 < value < math.inf for value in numbers):
        parser.error("--rounds, --seconds, --processes, --loads and --rates must be positive")
    for path in (options.leasehold, options.wheel):
        if path and not path.is_file():
            parser.error(f"{path} is not a file")
    plan = {}
    for name in options.scenarios or SCENARIOS:
        if clients := [client for client in SCENARIOS[name].clients if client in only]:
            plan[name] = clients
        elif options.scenarios:
            parser.error(f"{name} needs one of {', '.join(SCENARIOS[name].clients)}")
    if options.commits and set(plan) <= WITHOUT_COMMITS:
        parser.error(f"{', '.join(plan)} cannot run with --commits")
    for name in set(plan) - WITHOUT_COMMITS:
        plan[name] += [f"leasehold@{commit}" for commit in options.commits]
    return options, plan


def stores(plan: Plan) -> list[str]:
    """The library's features for the stores other than Redis, which `--commits` gets too."""
    if "aged" in plan:
        return install.ALL_STORES
    if OPEN_LOOP & set(plan):
        return install.OPEN_LOOP_FEATURES
    postgres = ["postgres"] if {*GRACE, "faults"} & set(plan) else []
    return postgres + (install.CONSUL_FEATURES if CONSUL & set(plan) else [])


def prepare(plan: Plan, build_command: bool, wheel: Path | None) -> install.Versions:
    versions = {}
    if set(plan) - {"sqlite", "overload-sqlite"}:
        versions["Redis"] = re.findall(r"v=(\S+)", output("redis-server", "--version"))[0]
    needed = {
        LIBRARIES[library_of(client)].language for name in plan if name != "command" for client in plan[name]
    }
    needed.update(plan.get("command", []), plan.get("one-shot", []), plan.get("features", []))
    if any("etcd" in name or name in ("overload-distant", "peers", "stuck") for name in plan):
        needed.add("etcdctl")
    features = [FEATURES[name] for name in plan if name in FEATURES] + stores(plan)
    if OPEN_LOOP & set(plan):
        features += ["postgres-peers", "handlers"]
    if CONSUL & set(plan) or "peers" in plan:
        needed.add("consul")
    if "aged" in plan:
        needed |= {"consul", "etcdctl", "kubernetes"}
    if "rust" in needed:
        versions |= install.rust(",".join(features))
    if "leasehold" in needed and build_command:
        install.cargo_build("--release", "-p", "leasehold-cli")
    steps = {
        "go": install.go,
        "java": install.java,
        "python": install.python,
        "consul": install.consul,
        "etcdctl": install.etcd,
        "kubernetes": install.kubernetes,
    }
    for name, step in steps.items():
        if name in needed:
            versions |= step()
    if any("pyleasehold" in clients for clients in plan.values()):
        install.pyleasehold(wheel)
    return versions


def describe(versions: install.Versions) -> dict[str, str]:
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text()) or [platform.machine()]
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    cores = len(os.sched_getaffinity(0))
    return {
        "Command": f"`{shlex.join(['bench/compare', *sys.argv[1:]])}`",
        "Commit": output("git", "-C", install.ROOT, "describe", "--always", "--dirty", "--exclude=*"),
        "Hardware": f"{cores} cores of {models[0]}, {memory:.0f} GiB, Linux {platform.release().split('-')[0]}",
        "Versions": ", ".join(f"{name} {version}" for name, version in versions.items()),
    }


def run_all(options: argparse.Namespace, plan: Plan) -> Results:
    install.HOME.mkdir(parents=True, exist_ok=True)
    # These builds replace the programs in target/release, so today's build must come last.
    for commit in options.commits:
        install.earlier(commit, ",".join(stores(plan)))
        if "one-shot" in plan:
            install.earlier_command(commit)
    results = Results(describe(prepare(plan, build_command=not options.leasehold, wheel=options.wheel)))
    leasehold = (options.leasehold or install.TARGET / "release/leasehold").resolve()
    for name, clients in plan.items():
        scenario, start = SCENARIOS[name], time.monotonic()
        rounds, seconds = options.rounds or scenario.rounds, options.seconds or scenario.seconds
        print(f"{name}: {rounds} x {seconds} s", end="", file=sys.stderr, flush=True)
        try:
            with tempfile.TemporaryDirectory(dir=install.HOME) as folder, ExitStack() as stack:
                run = Run(
                    clients,
                    rounds,
                    seconds,
                    options.grid,
                    options.url_options,
                    leasehold,
                    Path(folder),
                    stack,
                )
                scenario.run(run)
            results.scenarios[name] = run.cases
            print(f", took {time.monotonic() - start:.1f} s", file=sys.stderr)
        except FAILURES as error:
            print(f", failed: {error}", file=sys.stderr)
            results.about["Failed"] = f"{results.about.get('Failed', '')} {name}".strip()
        results.save(options.save)
    return results


def main() -> int:
    options, plan = parse()
    # An exception unwinds the `with` blocks, which stop all children.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    # Python clients open a connection for each thread.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    try:
        results = Results.load(options.load) if options.load else run_all(options, plan)
        print(tables.report(results))
        if options.plots:
            plots.draw(results, options.plots)
    except FAILURES as error:
        sys.exit(f"bench/compare: {error}")
    except KeyboardInterrupt:
        return 130
    return 1 if "Failed" in results.about else 0
