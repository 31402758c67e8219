"""Keeps a hold that its calling line discards, as in a bare `lock.acquire()`, until the calling function ends.

`sys.monitoring` reports that end. A variable in the frame's `f_locals` would be simpler, but it would show up in
`locals()`, and a stored traceback would keep it, and so the lock, for good.
"""

from __future__ import annotations

import _thread
import sys
from opcode import opmap, opname

from . import _native
from ._entries import running_task, stack

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import CodeType, FrameType

    # A function's code, and the offset of a call in it.
    Site = tuple[CodeType, int]

# The instructions between a call or `await` and the one that takes its result.
_ARRIVING = bytes(
    opmap[it] for it in ("CACHE", "YIELD_VALUE", "RESUME", "JUMP_BACKWARD_NO_INTERRUPT", "END_SEND")
)
_RETURN = bytes([opmap["RETURN_VALUE"]])
# Those that neither store a value nor pass it on: in a plain statement, a comparison with None, or a comprehension.
_DISCARDING = frozenset(
    ("POP_TOP",)
    + ("POP_JUMP_IF_NONE", "POP_JUMP_IF_NOT_NONE", "LOAD_COMMON_CONSTANT", "IS_OP", "COMPARE_OP")
    + ("LIST_APPEND", "JUMP_BACKWARD", "END_FOR", "POP_ITER")
)
# The ids of `sys.monitoring` that are reserved for no other kind of tool.
_TOOL_IDS = (4, 3)


class _Owner:
    """The holds that a running function, or one thread's module-level code, has discarded."""

    def __init__(self, is_module: bool) -> None:
        self.is_module, self.is_in_task = is_module, bool(running_task())
        self.thread = _thread.get_ident()
        # By store and name. A set is listed under each of its names.
        self.holds: dict[tuple[object, bytes], list[_native.Hold]] = {}

    def forget(self, holds: list[_native.Hold]) -> None:
        for lock, listed in list(self.holds.items()):
            self.holds[lock] = [it for it in listed if it not in holds]


# By the function's frame, or for module-level code by the thread's id.
owners: dict[FrameType | int, _Owner] = {}


def calling_site(frame: FrameType | None) -> Site | None:
    """The call that receives what `frame` returns, behind `asyncio.wait_for` and wrappers that only return it."""
    while frame is not None:
        code, offset = frame.f_code, frame.f_lasti
        is_returned = code.co_code[offset + 2 : offset + 32 : 2].lstrip(_ARRIVING).startswith(_RETURN)
        if not is_returned and frame.f_globals.get("__name__") != "asyncio.tasks":
            return code, offset
        frame = frame.f_back
    return None


def is_discarding(frame: FrameType, site: Site | None) -> bool:
    """Whether `frame` is dropping the result of the call at `site`, without having stored it or passed it on.

    The line would not tell: in a loop, `held = lock.try_acquire()` drops the hold of the previous round.
    """
    if site is None or frame.f_code is not site[0]:
        return False
    since = frame.f_code.co_code[site[1] + 2 : frame.f_lasti + 1 : 2].lstrip(_ARRIVING)
    names = [opname[it] for it in since if opname[it] not in ("CACHE", "EXTENDED_ARG")]
    if not names:
        return False
    if names[0] != "LOAD_ATTR":
        return _DISCARDING.issuperset(names)
    # A property, or a method with its arguments.
    is_same_expression = not any(it.startswith(("STORE_", "POP_TOP")) for it in names)
    return is_same_expression and names[-1] in ("LOAD_ATTR", "CALL", "CALL_KW", "SEND")


def _is_module_level(frame: FrameType) -> bool:
    """Not a class body, nor code that `exec` runs in a namespace of its own."""
    module = sys.modules.get(frame.f_globals.get("__name__", ""))
    if frame.f_code.co_name != "<module>" or getattr(module, "__dict__", None) is not frame.f_globals:
        return False
    # Inside a comprehension, `f_locals` is a proxy.
    return frame.f_locals is frame.f_globals or not isinstance(frame.f_locals, dict)


def _watch_end(code: CodeType) -> bool:
    """Has each call of `code` forget its holds when it ends. Returns false if other tools use all the ids."""
    monitoring, pop, running = sys.monitoring, owners.pop, sys._getframe
    ends = monitoring.events.PY_RETURN, monitoring.events.PY_UNWIND

    def ended(*_: object) -> None:
        # Without globals, because a generator can end after the interpreter has cleared them.
        pop(running(1), None)

    for tool in _TOOL_IDS:
        try:
            monitoring.use_tool_id(tool, __name__)
        except ValueError:
            if monitoring.get_tool(tool) != __name__:
                continue
        for end in ends:
            monitoring.register_callback(tool, end, ended)
        monitoring.set_local_events(tool, code, sum(ends))
        return True
    return False


def keep(hold: _native.Hold, store: object, keys: list[bytes], frame: FrameType) -> str | None:
    """Keeps the hold renewed for the code in `frame`. Returns until when, or None if it cannot."""
    # A generator expression belongs to the function that contains it.
    while frame.f_code.co_name == "<genexpr>" and (back := frame.f_back):
        if frame.f_code not in back.f_code.co_consts:
            break
        frame = back
    is_module = _is_module_level(frame)
    if not is_module and not _watch_end(frame.f_code):
        return None
    owner = owners.setdefault(_thread.get_ident() if is_module else frame, _Owner(is_module))
    for key in keys:
        earlier = owner.holds.get((store, key), [])
        owner.holds[store, key] = [*(it for it in earlier if it.is_held), hold]
    return "this process exits" if is_module else f"{frame.f_code.co_name} returns"


def let_expire(store: object, keys: list[bytes], options: _native.Options, is_blocking: bool) -> None:
    """Stops renewing the holds that an unlimited wait would never get past, because their function waits too."""
    thread = _thread.get_ident()
    # Not this function's own frame, which would form a cycle that keeps the holds.
    frames = {it for it in stack() if it in owners}
    stuck = [
        owner
        for frame, owner in owners.copy().items()
        # A blocking wait stops all tasks of its thread.
        if frame in frames
        or (owner.thread == thread and (owner.is_module or (owner.is_in_task and is_blocking)))
    ]
    for key in keys:
        holds = [hold for owner in stuck for hold in owner.holds.get((store, key), [])]
        if holds and not options.can_join(holds):
            for owner in stuck:
                owner.forget(holds)
