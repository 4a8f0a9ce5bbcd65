/* Hash functions for keys. */

#pragma once

#include "common.h"

/* The key of SipHash-1-3 (Aumasson and Bernstein, 2012), which is secret to prevent hash flooding. */
typedef struct {
    uint64_t k0, k1;
} Seed;

uint64_t sip_hash(const Seed *seed, const uint8_t *data, size_t length);

typedef struct {
    uint64_t low, high;
} Hash128;

/* Return MurmurHash3_x64_128 (Appleby) with seed 0, like ``mmh3.mmh3_x64_128_digest``. */
Hash128 murmur_hash128(const uint8_t *data, size_t length);

/* Return the first 8 bytes of BLAKE2b-512 (RFC 7693). */
uint64_t blake_hash(const uint8_t *data, size_t length);
