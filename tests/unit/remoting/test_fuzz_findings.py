"""Inputs with which fuzzing has made a parser raise an error that it does not document."""

from __future__ import annotations

import pytest

from quorate.remoting.bodies import decode_consume_stats_list, decode_register_broker
from quorate.remoting.errors import BodyError


def test_a_registration_that_is_not_utf_8_is_a_body_error() -> None:
    with pytest.raises(BodyError, match="not UTF-8"):
        decode_register_broker(b'{"filterServerList":["\xa0"]}')


@pytest.mark.parametrize("rows", ["1", "[1]", '[{"G":1}]', '[{"G":{4294967295:1.0}}]', '[{"G":[1]}]', '[{"G":["{}"]}]'])
def test_a_list_of_consume_stats_with_the_wrong_shape_is_rejected(rows):
    with pytest.raises(BodyError, match="was expected"):
        decode_consume_stats_list(f'{{"consumeStatsList":{rows}}}')
