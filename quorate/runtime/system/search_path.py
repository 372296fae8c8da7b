"""Prevents modules in a user's project from shadowing Quorate's top-level packages."""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from pathlib import Path


def leave_out_user_modules() -> None:
    """Remove the current directory and PYTHONPATH entries from the import path of this process and its children.

    Otherwise a user's `broker.py` would shadow Quorate's `broker` package. The directory that contains the `quorate`
    package is never removed.
    """
    home = str(Path(__file__).parents[3])
    named = {str(Path(folder).absolute()) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder}
    left_out = {"", *named}
    try:
        left_out.add(str(Path.cwd()))
    except FileNotFoundError:
        pass  # the current directory was deleted
    sys.path[:] = [folder for folder in sys.path if folder == home or folder not in left_out]
    if home in named:
        os.environ["PYTHONPATH"] = home
    else:
        os.environ.pop("PYTHONPATH", None)


def hiding_module(name: str) -> str | None:
    """Return the path of the user's module that shadows Quorate's top-level package `name`, or None."""
    spec = find_spec(name)
    if spec is None or spec.origin is None or Path(spec.origin).parent == Path(__file__).parents[3] / name:
        return None
    return spec.origin
