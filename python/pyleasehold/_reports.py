"""What the store reports. The extension module fills these in."""

from __future__ import annotations

from . import _native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from datetime import timedelta
    from typing import Any, Literal


def _plain(value: Any) -> Any:
    if isinstance(value, list):
        return [_plain(it) for it in value]
    return value.to_dict() if isinstance(value, _Report) else value


class _Report:
    """Each annotation of a subclass becomes a read-only attribute."""

    def __init_subclass__(cls) -> None:
        cls.__module__ = "pyleasehold"
        for key in cls.__annotations__:
            setattr(cls, key, property(lambda self, key=key: self._field(key)))  # type: ignore[misc]

    def _field(self, key: str) -> object:
        value = vars(self)[key]
        return value.copy() if isinstance(value, list) else value

    def to_dict(self) -> dict[str, Any]:
        """The attributes, as plain values that `json` takes."""
        return {key: _plain(value) for key, value in vars(self).items()}


class Holder(_Report):
    """A holder of a lock. For another library's lock, only `mode` and `remaining` are known."""

    host: str | None
    pid: int | None
    label: str | None
    owner: str | None
    fencing_token: int | None
    mode: Literal["exclusive", "shared", "permit"]
    remaining: float | None
    """The seconds until its lease expires, unless it is renewed."""
    since: float | None
    """The Unix time of its grant, if the store has a clock."""
    description: str

    def __str__(self) -> str:
        return self.description

    def __repr__(self) -> str:
        return f"<Holder {self}>"


class Run(_Report):
    """One run of a job."""

    state: Literal["running", "succeeded", "failed", "interrupted", "lost", "vanished"]
    started: float
    """As Unix time."""
    duration: float | None
    """The seconds that it took or has been running, unless it vanished."""
    code: int | None
    """Its exit code, if it has one; 1 for an exception."""
    host: str
    pid: int
    fencing_token: int
    cause: str | None
    """What ended it, if the code does not say, such as "time limit" or "stopped"."""
    label: str | None
    slot: str | None

    def __repr__(self) -> str:
        return f'<Run {self.state} on "{repr(self.host)[1:-1]}", token {self.fencing_token}>'


class History(_Report):
    """The last runs of a job, on any host."""

    runs: list[Run]
    """The last 20, newest first. If they all succeeded, the newest earlier run that did not follows them."""
    last_success: Run | None
    """Even if more than 20 have failed since."""
    read_at: float
    """As Unix time, by the store's clock where it has one."""

    def succeeded_within(self, span: float | timedelta) -> bool:
        """Whether the last success had ended at most this long ago when the history was read."""
        limit, run = _native.seconds(span, "span"), self.last_success
        # A run on a clock that was far ahead must not count until that time comes.
        return run is not None and abs(self.read_at - run.started - (run.duration or 0)) <= limit

    def __repr__(self) -> str:
        return f"<History of {len(self.runs)} runs>"


class JobStatus(_Report):
    """How a job is doing. All times are Unix times."""

    name: str
    state: Literal["ok", "running", "failed", "overdue", "paused"]
    schedule: str | None
    """Such as "0 3 * * * (UTC)" or "every 1day (UTC)"."""
    history: History
    failures: int
    """The runs that have ended since the last success."""
    next_tick: float | None
    overdue_at: float | None
    """When it is overdue unless another run starts."""
    paused_until: float | None
    pause_reason: str | None
    is_trouble: bool
    """Whether it is overdue, or has failed and not succeeded since, even if it is running again."""
    off_schedule: float | None
    """When a call was skipped that fitted no tick of its cron line, if that was in the last eight days."""

    def __repr__(self) -> str:
        return f"<JobStatus {self.name!r}: {self.state}>"


class JobList(_Report):
    """The jobs of a store."""

    jobs: list[JobStatus]
    """Trouble first."""
    damaged: dict[str, str]
    """The jobs whose state is unknown, each with what cannot be read."""
    incomplete: str | None
    """Why jobs or runs may be missing, if the store gives reason to think so."""

    def __repr__(self) -> str:
        return f"<JobList of {len(self.jobs)} jobs>"
