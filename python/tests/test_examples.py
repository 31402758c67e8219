"""The manual's examples, as they are printed. Those with transactions are in `transactions/`."""

import re
import sys
from pathlib import Path

import pytest
from support import printed, program


def blocks(page):
    text = (Path(__file__).parents[2] / "docs" / page).read_text()
    return "\n".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL))


@pytest.fixture(params=["redis", "sqlite"])
def url(request, redis_url, tmp_path):
    return redis_url if request.param == "redis" else f"sqlite:{tmp_path}/locks.db"


def run_page(page, url):
    return printed(sys.executable, "-c", blocks(page).replace('"sqlite:"', repr(url)))


def test_guide_and_reference_run(url):
    first, *rest = run_page("guides/python.md", url)
    assert first.startswith("working with token ") and rest == ["sending invoices", "paying order 7"]
    [token] = run_page("reference/python.md", url)
    assert token.isdigit()


def test_hot_lock_issues_one_coupon_for_each_accepted_request(redis_url):
    rush = """
async def main():
    issued = []

    async def issue():
        before = len(issued)
        await asyncio.sleep(0)
        issued.append(before)

    async with locks.mutex("lock:coupon:spring"):
        print(await redeem(issue))
    answers = await asyncio.gather(*(redeem(issue) for _ in range(50)))
    print(set(answers) <= {200, 429}, issued == list(range(answers.count(200))), bool(issued))

asyncio.run(main())
"""
    code = blocks("guides/hot-locks.md") + rush
    assert printed(*program(redis_url, "", code, "import asyncio")) == ["429", "True True True"]
