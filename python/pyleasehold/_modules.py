"""Finds the modules that the program has imported."""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


def loaded(name: str) -> Any:
    """Returns the module if its import has finished, and otherwise None. It never imports or waits.

    While another thread imports a module, `sys.modules` has an incomplete one. If the process forks at that moment,
    the child's stays incomplete, and an `import` of it there waits forever.
    """
    module = sys.modules.get(name)
    if module is None or getattr(getattr(module, "__spec__", None), "_initializing", False):
        return None
    return module
