"""Connects a subcommand to its cluster, and distinguishes an unreachable cluster from other failures."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Final

import trio

from quorate.cli.exits import NOBODY_REACHED, Failure
from quorate.cli.target import config_of, credentials_for, namesrv_of
from quorate.runtime.real import real_env

if TYPE_CHECKING:
    import quorate

Target = tuple[str | None, str | None, str | None]
"""The values of --namesrv, --data and --config, which together select a cluster."""

ANSWERS_WITHIN_S: Final = 3.0
"""As long as the client allows for connecting, so that the check rejects no cluster that the command could use."""


def open_client(target: Target) -> AbstractAsyncContextManager[quorate.Client]:
    """Open a client for the cluster that `target` selects, with the user's keys and CA. Raises Failure."""
    import quorate

    env = real_env()
    namesrv = namesrv_of(env.files, *target)
    return quorate.connect(namesrv, env=env, credentials=credentials_for(env.files, config_of(env.files, *target)))


@asynccontextmanager
async def connected(target: Target) -> AsyncIterator[quorate.Client]:
    """Yield a client connected to the cluster that `target` selects.

    NoTopic and SendFailed can also mean that the cluster is down. If the `with` block raises one of them while no
    broker is reachable, the error is replaced by a Failure with exit code 3.
    """
    import quorate

    async with open_client(target) as client:
        try:
            yield client
        except (quorate.AccessDenied, quorate.CertificateError):
            raise
        except (quorate.NoTopic, quorate.SendFailed):
            await check_reachable(client, target)
            raise


async def check_reachable(client: quorate.Client, target: Target) -> None:
    """Raise Failure with exit code 3 if no broker responds, or NoRoute if no name server responds."""
    import quorate

    known = (await client.admin.cluster()).broker_addr_table.values()
    addresses = [address for broker in known for address in broker.broker_addrs.values()]
    if not addresses:
        namesrv = namesrv_of(real_env().files, *target)
        raise Failure(f"cannot reach the cluster: no broker is registered at {namesrv}", NOBODY_REACHED)
    reasons: list[str] = []
    responded = trio.CancelScope()

    async def probe(address: str) -> None:
        try:
            with real_env().clock.fail_after(ANSWERS_WITHIN_S):
                await client.admin.broker_info(address)
        except trio.TooSlowError:
            reasons.append(f"no response from {address} within {ANSWERS_WITHIN_S:g} s")
        except quorate.Unavailable as error:
            reasons.append(str(error))
        except quorate.QuorateError:
            responded.cancel()  # an error response also shows that the broker is reachable
        else:
            responded.cancel()

    with responded:
        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(probe, address)
    if len(reasons) == len(addresses):
        raise Failure(f"cannot reach the cluster: {'; '.join(sorted(reasons))}", NOBODY_REACHED)
