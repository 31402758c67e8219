"""Builds and installs clients and servers under target/. Each function returns the versions that it set up."""

import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .processes import Command, output

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ROOT / "bench/clients"
TARGET = ROOT / "target"
HOME = TARGET / "compare"
JAVA_CLASSES = f"{HOME}/java:{HOME}/java/target/dependency/*"
CONSUL_FEATURES = ["leasehold/consul"]
OPEN_LOOP_FEATURES = ["leasehold/postgres-plain", "leasehold/etcd-plain", *CONSUL_FEATURES]
ALL_STORES = [*OPEN_LOOP_FEATURES, "leasehold/kubernetes", "sqlite"]
KUBERNETES = "1.34.3"
API_SERVER = TARGET / f"test-servers/kubernetes-server-{KUBERNETES}/bin/kube-apiserver"

Versions = dict[str, str]


def run(*command: str | Path, cwd: Path = ROOT) -> None:
    subprocess.run(command, cwd=cwd, stdout=sys.stderr, env=os.environ | {"CGO_ENABLED": "0"}, check=True)


def cargo_build(*options: str) -> None:
    run("cargo", "build", "--locked", "--target-dir", TARGET, *options)


def install_once(manifest: Path, folder: Path, *commands: Command) -> None:
    """Runs the commands beside a copy of the manifest, unless they have succeeded for the same manifest."""
    stamp = folder / "installed"
    if stamp.exists() and stamp.read_text() == manifest.read_text():
        return
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(manifest, folder)
    for command in commands:
        run(*command, cwd=folder)
    shutil.copy(manifest, stamp)


def rust(features: str) -> Versions:
    cargo_build("--profile", "bench", "-p", "leasehold-bench-client", "--features", features)
    locked = dict(re.findall(r'name = "(.*)"\nversion = "(.*)"', (ROOT / "Cargo.lock").read_text()))
    compiler = subprocess.check_output(["rustc", "--version"], cwd=ROOT, text=True).split()[1]
    return {
        "Rust": compiler,
        "tokio": locked["tokio"],
        "redis-rs": locked["redis"],
        "rslock": locked["rslock"],
    }


def client_of(commit: str) -> Path:
    return HOME / "commits" / commit


def command_of(commit: str) -> Path:
    return client_of(commit).with_suffix(".command")


def earlier(commit: str, features: str) -> None:
    """Builds the Rust client of another commit, once. With features, builds today's client with that library."""
    sources, stamp = SOURCES / "rust/src", client_of(commit).with_suffix(".sources")
    text = features + "".join(file.read_text() for file in sorted(sources.rglob("*.rs")))
    is_current = stamp.exists() and stamp.read_text() == text
    if client_of(commit).exists() and (is_current or not features):
        return
    with checkout(commit) as folder:
        if features:
            run("cp", "--recursive", sources, folder / sources.parent.relative_to(ROOT))
        build_in(folder, "--profile", "bench", "-p", "leasehold-bench-client", "--features", features)
    keep("leasehold-bench-client", client_of(commit))
    stamp.write_text(text if features else "")


def earlier_command(commit: str) -> None:
    if not command_of(commit).exists():
        with checkout(commit) as folder:
            build_in(folder, "--release", "-p", "leasehold-cli")
        keep("leasehold", command_of(commit))


@contextmanager
def checkout(commit: str) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=HOME) as name:
        folder = Path(name)
        run("git", "archive", "--output", folder / "tree.tar", commit)
        # Cargo tells checkouts apart only by the times of their files, so each commit must be newer than the last.
        run("tar", "--extract", "--touch", "--file", "tree.tar", cwd=folder)
        yield folder


def build_in(folder: Path, *options: str) -> None:
    """With a wrapper, Cargo caches the checkout's crates apart from today's, but shares dependencies."""
    cargo = ["env", "RUSTC_WORKSPACE_WRAPPER=env", "cargo", "build", "--locked"]
    run(*cargo, "--target-dir", TARGET, *options, cwd=folder)


def keep(program: str, path: Path) -> None:
    built = TARGET / "release" / program
    path.parent.mkdir(exist_ok=True)
    shutil.copy(built, path)
    built.unlink()


def go() -> Versions:
    run("go", "build", "-o", HOME / "go-client", ".", cwd=SOURCES / "go")
    built = output("go", "version", "-m", HOME / "go-client")
    modules = re.findall(
        r"/(redislock|redsync|go-redis|rueidis|etcd/client|consul/api|pgx)(?:/v\d+)?\tv(\S+)", built
    )
    return {"Go": built.splitlines()[0].rpartition(" go")[2], **dict(modules)}


def java() -> Versions:
    manifest = SOURCES / "java/pom.xml"
    copy = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
    install_once(manifest, HOME / "java", ["rm", "-rf", "target"], ["mvn", "--batch-mode", "--quiet", copy])
    run("javac", "-proc:none", "-cp", JAVA_CLASSES, "-d", HOME / "java", *SOURCES.glob("java/*.java"))
    redisson = re.findall(r"redisson</artifactId>\s*<version>(.*)<", manifest.read_text())[0]
    return {"Java": output("java", "--version").split()[1], "Redisson": redisson}


def python() -> Versions:
    manifest = SOURCES / "python/requirements.txt"
    pip = ["bin/pip", "install", "--quiet", "--disable-pip-version-check", "-r", manifest.name]
    install_once(manifest, HOME / "python", [sys.executable, "-m", "venv", "."], pip)
    pinned = dict(line.split("==") for line in manifest.read_text().split())
    return {"Python": platform.python_version(), "redis-py": pinned.pop("redis"), **pinned}


def pyleasehold(wheel: Path | None) -> None:
    """Installs this wheel, or else builds the package, beside the other Python libraries."""
    options = ["--quiet", "--disable-pip-version-check", "--force-reinstall"]
    run(HOME / "python/bin/pip", "install", *options, wheel.resolve() if wheel else ROOT / "python")


def fetched(name: str) -> list[str]:
    """The command in a wrapper from scripts/fetch-server. Using it directly saves the start of a shell."""
    return shlex.split((TARGET / "test-tools/servers" / name).read_text(), comments=True)[1:-1]


def consul() -> Versions:
    run("scripts/fetch-server", "bullseye", "consul=consul")
    return {"Consul": output(*fetched("consul"), "version").split()[1].removeprefix("v")}


def kubernetes() -> Versions:
    run("scripts/fetch-version", "kubernetes-server", KUBERNETES)
    return {"Kubernetes": KUBERNETES}


def etcd() -> Versions:
    # A fetch replaces the whole suite, so this list equals the one in scripts/install-test-tools.
    programs = "redis-8=redis-server etcd-3.5=etcd-server/etcd etcdctl=etcd-client/etcdctl mdbook=mdbook"
    run("scripts/fetch-server", "trixie", *programs.split())
    return {"etcd": output(*fetched("etcdctl"), "version").split()[2]}
