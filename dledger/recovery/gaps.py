"""Replaces damaged retained files with whole ones from peers, for a node that cannot rebuild its indexes without them.

An install would also do, but it needs a peer that serves. These files come from peers that are damaged themselves.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from dledger.recovery.fetch import CHUNK_BYTES_MAX, FetchClient
from dledger.store.checkpoint import read_checkpoint
from dledger.store.format import RETAINED_FOLDER
from dledger.store.incoming import decode_manifest
from dledger.store.log_store import LogStore
from dledger.store.manifest import RetainedInfo
from dledger.store.retained import RetainedFiles, cover, is_copy_of
from dledger.store.rows import suppress_disk_full
from dledger.transport.wire import FetchKind
from quorate.runtime.env import Env

RETRY_SECONDS = 1.0


async def fill_gaps(env: Env, folder: str, store: LogStore, client: FetchClient) -> None:
    """Return once the damaged files are replaced, or never if there are none. Reopen the log afterwards."""
    checkpoint = await env.run_in_thread(read_checkpoint, env.files, folder)
    if checkpoint is not None:
        await store.in_retained(RetainedFiles.find_damage)
    gaps = [span for span in store.retained.spans() if span[2].is_damaged]
    if checkpoint is None or not gaps:
        await trio.sleep_forever()
    while gaps:
        offers = await _offers(client, checkpoint.index)
        for start, end, file in gaps.copy():
            infos = cover(offers, start, end)
            with suppress_disk_full():
                if all(info.nbytes for info in infos) and all(
                    [await _copy(env, folder, client, offers[info], info) for info in infos]
                ):
                    if file.path and not any(file.path.endswith(info.name) for info in infos):
                        with suppress(FileNotFoundError):
                            await env.run_in_thread(env.files.unlink, file.path)
                    gaps.remove((start, end, file))
        await env.clock.sleep(RETRY_SECONDS if gaps else 0)


async def _offers(client: FetchClient, index: int) -> dict[RetainedInfo, str]:
    """Return the peers' intact files that are valid with a checkpoint at `index`, each with a peer that has it."""
    offers: dict[RetainedInfo, str] = {}
    for peer in client.sources():
        with suppress(ValueError):
            manifest = decode_manifest((await client.ask(peer, FetchKind.RETAINED)).data)
            offers |= {info: peer for info in manifest.retained if info.index <= index}
    return offers


async def _copy(env: Env, folder: str, client: FetchClient, peer: str, info: RetainedInfo) -> bool:
    content = bytearray()
    while left := info.nbytes - len(content):
        response = await client.ask(peer, FetchKind.RETAINED, info.id, len(content), min(left, CHUNK_BYTES_MAX))
        if not response.is_ok or not 0 < len(response.data) <= left:
            return False
        content += response.data
    if not await env.run_in_thread(is_copy_of, info, content):
        return False
    await env.run_in_thread(env.files.make_dirs, f"{folder}/{RETAINED_FOLDER}")
    await env.run_in_thread(env.files.write_atomic, f"{folder}/{RETAINED_FOLDER}/{info.name}", content)
    return True
