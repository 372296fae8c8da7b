/* Passes the coverage of code that gcc has compiled to libFuzzer, which itself reads only clang's counters. */
#include <stdint.h>

#define COUNTERS 16381 /* a prime, so that aligned addresses use all counters */
#define HOOK __attribute__((visibility("hidden"), no_sanitize_coverage, no_sanitize("address", "undefined")))

void __sanitizer_cov_8bit_counters_init(uint8_t *start, uint8_t *end);
void __sanitizer_cov_pcs_init(const uintptr_t *start, const uintptr_t *end);

static uint8_t counters[COUNTERS];
static uintptr_t places[2 * COUNTERS]; /* libFuzzer demands an address and flags for each counter */

HOOK __attribute__((constructor)) void register_counters(void) {
    __sanitizer_cov_8bit_counters_init(counters, counters + COUNTERS);
    __sanitizer_cov_pcs_init(places, places + 2 * COUNTERS);
}

/* Called in every basic block. The address is made relative, so that it is the same in every run. */
HOOK void __sanitizer_cov_trace_pc(void) {
    counters[((uintptr_t)counters - (uintptr_t)__builtin_return_address(0)) % COUNTERS]++;
}

/* libFuzzer has no hooks for the comparisons of floating-point numbers that gcc reports. */
HOOK void __sanitizer_cov_trace_cmpf(float left, float right) {}
HOOK void __sanitizer_cov_trace_cmpd(double left, double right) {}
