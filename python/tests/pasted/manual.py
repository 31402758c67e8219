"""Reads the examples of the manual, and their settings."""

import ast
import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
GUIDES = sorted(f"docs/guides/{it.name}" for it in (ROOT / "docs/guides").glob("*.md"))
PAGES = ["README.md", *GUIDES, "docs/reference/cookbook.md", "docs/reference/elections.md"]
FAULTY = "python/tests/pasted/faulty"
FAULTY_PAGE = f"{FAULTY}/blocks.md"
FAULTY_CANCELLATIONS = f"{FAULTY}/cancellations.md"

_BLOCK = re.compile(
    r"^(?: *<!-- risk: (\S[^\n]*) -->\n)?(?: *<!-- setting: (\S+) -->\n)? *```(\w*)[^\n]*\n(.*?)^ *```",
    re.MULTILINE | re.DOTALL,
)
# What a fragment in Python may call. Anything else stands for the reader's work.
_HARMLESS_CALL = re.compile(r"(locks|pyleasehold)\..*|locked|Depends")
# The reader's program, a redirection under a lock or in a crontab, or any other command under a lock.
_SHELL_WORK = re.compile(
    r"(?<![\w.])\./\w|\* \* .*>|leasehold run .*((?<!sh) -c | -- (?!echo |sleep |sh$|sh -c '[^>]*'$))",
    re.MULTILINE,
)


@dataclass(frozen=True)
class Source:
    """A fenced block or a recipe's file."""

    path: str
    language: str
    code: str
    setting: str | None = None
    # Words of the comment with which the block admits the events that it does not survive.
    risk: str | None = None

    def __str__(self) -> str:
        return f"{self.path}: {self.code.splitlines()[0]}"

    def may_write(self) -> bool:
        if self.language == "python":
            calls = [it.func for it in ast.walk(ast.parse(self.code)) if isinstance(it, ast.Call)]
            return not all(_HARMLESS_CALL.fullmatch(ast.unparse(it)) for it in calls)
        if self.language in ("console", "sh", "text", "yaml"):
            return bool(_SHELL_WORK.search(self.code))
        return True


def read(path: str) -> str:
    return (ROOT / path).read_text()


def blocks(page: str) -> list[Source]:
    """Leaves out Rust, which has a sweep of its own, and configuration."""
    found = [
        Source(page, language, code, setting or None, risk or None)
        for risk, setting, language, code in _BLOCK.findall(read(page))
    ]
    return [it for it in found if it.language not in ("rust", "toml")]


def block(page: str, part: str) -> Source:
    """The one block of a page that contains `part`."""
    [found] = [it for it in blocks(page) if part in it.code]
    return found


def guide(name: str, part: str) -> Source:
    return block(f"docs/guides/{name}.md", part)


RECIPES = {
    "python/recipes/async_view.py": "handler",
    "python/recipes/dependency.py": "handler",
    "python/recipes/fenced.py": "handler",
    "python/recipes/leader.py": "leader",
    "python/recipes/scheduler.py": "job",
    "python/recipes/tasks.py": "job",
    "python/recipes/until_commit.py": "handler",
    "recipes/go/lock.go": "job",
    "recipes/go/scheduler.go": "job",
    "recipes/node/lock.mjs": "job",
    "recipes/node/scheduler.mjs": "job",
}
_LANGUAGES = {".py": "python", ".go": "go", ".mjs": "js"}


def file(path: str) -> Source:
    return Source(path, _LANGUAGES.get(Path(path).suffix, "unknown"), read(path), RECIPES.get(path))


def recipe(name: str) -> Source:
    return file(f"python/recipes/{name}.py")


def all_sources() -> list[Source]:
    paths = [*ROOT.glob("python/recipes/*"), *ROOT.glob("recipes/*/*")]
    programs = [it for it in paths if it.is_file() and it.suffix not in (".json", ".mod", ".sum")]
    files = [file(str(it.relative_to(ROOT))) for it in sorted(programs)]
    return [it for page in PAGES for it in blocks(page)] + files
