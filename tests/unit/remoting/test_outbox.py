"""Parts of answers that stay stored until the socket can take them."""

from __future__ import annotations

import random

from quorate.remoting.outbox import Outbox, first_parts, read_all, stored_bytes, without_sent
from tests.support.stored_parts import Kept


def test_everything_is_sent_in_its_order_whatever_the_socket_takes() -> None:
    rng = random.Random(7)
    for _ in range(200):
        texts = [rng.randbytes(rng.randrange(1, 90)) for _ in range(rng.randrange(1, 8))]
        outbox: Outbox = [Kept(text) if rng.random() < 0.4 else text for text in texts]
        sent = b""
        while outbox:
            parts, size = first_parts(outbox, rng.randrange(1, 100))
            data = b"".join(parts)
            assert len(data) == size > 0
            taken = rng.randrange(size + 1)
            sent += data[:taken]
            outbox = without_sent(outbox, taken)
            assert stored_bytes(outbox) <= sum(map(len, outbox)) == sum(map(len, texts)) - len(sent)
        assert sent == b"".join(texts)


def test_everything_but_what_is_on_the_disk_can_be_read_at_once() -> None:
    cold = Kept(b"cold", is_cold=True)
    cold._reads = 1
    outbox = read_all([b"a", Kept(b"bc"), cold, memoryview(b"d")])
    assert outbox == [b"a", b"bc", cold, b"d"] and stored_bytes(outbox) == 4
