"""Inputs with which fuzzing has made a parser raise an error that it does not document."""

from __future__ import annotations

import pytest

from quorate.remoting.bodies import decode_register_broker
from quorate.remoting.errors import BodyError


def test_a_registration_that_is_not_utf_8_is_a_body_error() -> None:
    with pytest.raises(BodyError, match="not UTF-8"):
        decode_register_broker(b'{"filterServerList":["\xa0"]}')
