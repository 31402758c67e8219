"""An annotation may name what is not defined, as long as nobody evaluates it."""

import asyncio

import pyleasehold
import pytest

DECORATORS = [
    'locks.mutex("order:{order_id}")',
    'locks.mutex("order:{order_id}").skip_if_busy',
    'locks.semaphore("order:{order_id}", 2)',
    'locks.once("order:{order_id}", per="1day", time_zone="UTC")',
]


def run(code):
    """This file must compile on older versions too."""
    names = {"locks": pyleasehold.connect("memory:"), "pyleasehold": pyleasehold, "asyncio": asyncio}
    exec(code, names)  # noqa: S102 - the test's own code
    return names["result"]


@pytest.mark.parametrize("decorator", DECORATORS)
@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("annotation", ["OnlyForTheChecker", "asyncio.Missing", "len[int]", "1 / 0"])
def test_annotation_that_cannot_be_evaluated(decorator, kind, annotation):
    code = f"""
@{decorator}
{kind} pay(order_id: {annotation}) -> {annotation}:
    return pyleasehold.current().name

result = {"asyncio.run" if kind == "async def" else ""}(pay(7))
"""
    assert run(code) == "order:7"


def test_annotation_is_never_run():
    code = """
result = []

@locks.mutex("order:{order_id}:{step}:{retry}")
def pay(order_id: result.append("evaluated"), step="card", *, retry=0):
    result.append(pyleasehold.current().name)

pay(7)
"""
    assert run(code) == ["order:7:card:0"]


def test_annotation_that_names_its_own_class_can_be_read_later():
    code = """
import typing

class Order:
    id = 7

    @locks.mutex("order:{self.id}")
    def split(self) -> Order:
        return self

    @locks.mutex("orders")
    @classmethod
    def new(cls) -> Order:
        return cls()

result = Order.new().split().id, typing.get_type_hints(Order.split) == {"return": Order}
"""
    assert run(code) == (7, True)


@pytest.mark.parametrize(
    "wrapped", ["functools.partial(pay)", "functools.cache(pay)", "Pay()", "Pay().__call__", "StaticPay()"]
)
def test_other_callables(wrapped):
    code = f"""
import functools

def pay(order_id: Missing):
    return pyleasehold.current().name

class Pay:
    def __call__(self, order_id: Missing):
        return pay(order_id)

class StaticPay:
    __call__ = staticmethod(pay)

result = locks.mutex("order:{{order_id}}")({wrapped})(7)
"""
    assert run(code) == "order:7"


FORWARDING = """
import functools

class Traced:
    function: object

    def __init__(self, function):
        self.function = function

    def __getattr__(self, name):
        return getattr(self.function, name)

    def __call__(self, *args, **kwargs):
        return self.function(*args, **kwargs)
"""


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("annotation", ["", ": int", ": Missing", ": result.append('evaluated')"])
@pytest.mark.parametrize("wrapped", ["Traced(pay)", "Traced(Traced(pay))", "functools.partial(Traced(pay))"])
def test_decorator_object_that_forwards_attributes(kind: str, annotation: str, wrapped: str) -> None:
    code = f"""
result = []

def define(names):
    {kind} pay(order_id{annotation}, step="card", *, retry=0):
        names.append(pyleasehold.current().name)
    return pay

pay = define(result)
pay = locks.mutex("order:{{order_id}}:{{step}}:{{retry}}")({wrapped})
{"asyncio.run" if kind == "async def" else ""}(pay(7))
"""
    assert run(FORWARDING + code) == ["order:7:card:0"]


def test_decorator_object_that_forwards_to_a_built_in_function() -> None:
    code = """
import math

result = locks.mutex("root:{n}")(Traced(math.isqrt))(49)
"""
    assert run(FORWARDING + code) == 7
