/* Raft log entries. Their numbers are little-endian, unlike those in RocketMQ's records. */

#ifndef QUORATE_ENTRIES_H
#define QUORATE_ENTRIES_H

#include "records.h"

#define FRAME_HEADER_BYTES 64

#pragma GCC visibility push(hidden)

static inline uint64_t read_little(const uint8_t *at, int nbytes)
{
    uint64_t number = 0;
    while (nbytes--)
        number = number << 8 | at[nbytes];
    return number;
}

/* Equivalent to `parse_entry` in dledger/core/types.py; `type` is its `Entry` class. Advances `at` past the frame.
   Returns NULL if the frame is incomplete or corrupt, and on error. */
PyObject *read_entry(const uint8_t **at, const uint8_t *end, PyObject *type);

#pragma GCC visibility pop

#endif
