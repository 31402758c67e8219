"""The texts of today's scripts and of the last release's, by name and variant."""

import functools
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CRATE = Path("crates/leasehold")
SOURCES = "src/stores/redis/lua"
# What has changed on purpose since the last release, as replacements in its text. Empty this after a release.
AMENDMENTS: dict[str, str] = {
    # A missing clock key may be the trace of a flush, so the shortcut leaves it to the rules.
    "local is_past = not text or #text": "local is_past = text and #text",
    # For the same reason, a single server gets the key even from a token that is far ahead.
    "if not ClockKey__known.token or token > now + (100000) then": """
        if ClockKey__known.token == 0 and token > now + 100000 and CLOCK_KEY == 'leasehold:clock'
          and ClockKey__write(string.format('%.0f', now)) then ClockKey__known.token = now end
        if not ClockKey__known.token or token > now + 100000 then""",
    # Only a cluster migrates slots.
    "token == 0 and Reply__is_error(": "token == 0 and CLOCK_KEY ~= 'leasehold:clock' and Reply__is_error(",
    # The shortcut for a batch reads the clock key first, and leaves the batch to the rules unless the time is past it.
    "local ClockKey__known = (nil)": "local ClockKey__known, fetched",
    "local text = redis.pcall(": "local text = fetched or redis.pcall(",
    "local period, after_prefix =": """
        if not is_on_node then
          local is_allowed, text = pcall(redis.pcall, 'GET', CLOCK_KEY)
          fetched = is_allowed and text
          local digits = '^' .. string.rep('%d', 16) .. '$'
          local is_behind = type(fetched) == 'string' and string.find(text, digits) and text < token
          if not is_behind and type(fetched) ~= 'table' then return end
        end
        local function catch_up()
          if type(fetched) == 'table' then return false end
          if ClockKey__known and ClockKey__known.token >= now then return true end
          if select(2, pcall(redis.pcall, 'SETRANGE', CLOCK_KEY, '0', token)) ~= 16 then return false end
          ClockKey__known = {token = now}
          return true
        end
        local period, after_prefix =""",
    "elseif not is_on_node and ClockKey__floor(now) then": "elseif false then",
    "ClockKey__cover(now, token, fence_key, now)": "catch_up()",
}

Texts = dict[tuple[str, str], str]


def current(edit: Callable[[str, str], str] | None = None, root: Path = ROOT) -> Texts:
    """`edit` takes the name and the text of each file, and returns the text to join."""
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory)
        sources = shutil.copytree(root / CRATE / SOURCES, out / SOURCES)
        if edit:
            for file in sources.rglob("*.lua"):
                file.write_text(edit(str(file.relative_to(sources)), file.read_text()))
        subprocess.run(["rustc", "--edition=2024", root / CRATE / "build.rs", "-o", out / "join"], check=True)
        variables = {**os.environ, "OUT_DIR": directory}
        subprocess.run(out / "join", cwd=out, env=variables, stdout=subprocess.DEVNULL, check=True)
        return {
            (script.stem, variant.stem): variant.read_text() + script.read_text()
            for script in out.glob("*.lua")
            for variant in sources.glob("variant/*.lua")
        }


@functools.cache
def released() -> Texts:
    (commit,) = re.findall(r"(?m)^commit (\w+)", (ROOT / "scripts/last-release.txt").read_text())
    archive = subprocess.check_output(["git", "archive", commit, CRATE], cwd=ROOT)
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        return current(root=Path(directory))


def amended(text: str) -> str:
    for old, new in AMENDMENTS.items():
        text = text.replace(old, new)
    return text
