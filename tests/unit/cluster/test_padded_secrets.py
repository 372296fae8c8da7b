"""A secret means the same in a file and in a variable, also if it ends in a newline."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from quorate.access.credentials import Credentials, resolve_credentials
from quorate.cluster.config import default_text, parse
from quorate.cluster.security import read_secrets
from quorate.runtime.files import RealFiles

FILES = RealFiles()
FORMS = ("", "_FILE", "_ENV")
"""The ends of the names of the QUORATE__ variables that set a secret."""


def accepted(folder: Path, **secrets: tuple[str, str]) -> set[bytes]:
    """Return the secrets of a node that gets each setting as (form, text)."""
    environment = {}
    for name, (form, text) in secrets.items():
        FILES.write_atomic(f"{folder}/{name}", text.encode())
        environment[name] = text
        environment[f"QUORATE__CLUSTER__{name}{form}"] = {"": text, "_FILE": f"{folder}/{name}", "_ENV": name}[form]
    found = read_secrets(FILES, environment, parse(default_text(), "cluster.toml", environment), "n0")
    return set(found.accepted)


@pytest.mark.parametrize("form", FORMS)
def test_a_secret_with_a_newline_matches_the_same_text_in_a_file(tmp_path: Path, form: str) -> None:
    assert b"old" in accepted(tmp_path, SECRET=(form, "old\n"))


@pytest.mark.parametrize(("form", "alternate_form"), list(product(FORMS, FORMS)))
def test_neighbouring_steps_of_a_rotation_share_a_secret(tmp_path: Path, form: str, alternate_form: str) -> None:
    before = accepted(tmp_path, SECRET=(form, "old\n"))
    during = accepted(tmp_path, SECRET=(form, "old\n"), ALTERNATE_SECRET=(alternate_form, "new\n"))
    after = accepted(tmp_path, SECRET=(form, "new\n"))
    assert before & during and during & after and not before & after


@pytest.mark.parametrize("alternate", [{}, {"ALTERNATE_SECRET": ("", "new\n")}, {"ALTERNATE_SECRET": ("_FILE", "new")}])
def test_the_padded_secret_of_released_nodes_stays_valid(tmp_path: Path, alternate: dict[str, tuple[str, str]]) -> None:
    assert b"old\n" in accepted(tmp_path, SECRET=("", "old\n"), **alternate)


def test_a_padded_secret_and_its_alternate_can_change_places(tmp_path: Path) -> None:
    before = accepted(tmp_path, SECRET=("", "old\n"), ALTERNATE_SECRET=("", "new\n"))
    assert before == accepted(tmp_path, SECRET=("", "new\n"), ALTERNATE_SECRET=("", "old\n"))


def test_white_space_alone_adds_no_empty_secret() -> None:
    text = default_text().replace("[cluster]", '[cluster]\nsecret = " "')
    assert read_secrets(FILES, {}, parse(text, "cluster.toml"), "n0").accepted == (b" ",)


def test_the_keys_of_a_user_may_end_in_a_line_end() -> None:
    variables = {"QUORATE_ACCESS_KEY": "shop\n", "QUORATE_SECRET_KEY": " with spaces \r\n"}
    assert resolve_credentials(FILES, variables) == Credentials("shop", " with spaces ")
