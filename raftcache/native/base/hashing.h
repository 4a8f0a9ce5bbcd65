/* Hash functions for keys. */

#pragma once

#include <stdint.h>
#include <string.h>

static inline uint64_t rotl64(uint64_t x, int bits)
{
    return x << bits | x >> (64 - bits);
}

static inline uint64_t load_u64(const uint8_t *data)
{
    uint64_t word;
    memcpy(&word, data, 8); /* all supported machines are little-endian */
    return word;
}

/* The key of SipHash-1-3 (Aumasson and Bernstein, 2012), which is secret to prevent hash flooding. */
typedef struct {
    uint64_t k0, k1;
} Seed;

static inline void sip_round(uint64_t v[4])
{
    v[0] += v[1], v[2] += v[3];
    v[1] = rotl64(v[1], 13) ^ v[0], v[3] = rotl64(v[3], 16) ^ v[2];
    v[0] = rotl64(v[0], 32);
    v[2] += v[1], v[0] += v[3];
    v[1] = rotl64(v[1], 17) ^ v[2], v[3] = rotl64(v[3], 21) ^ v[0];
    v[2] = rotl64(v[2], 32);
}

static uint64_t sip_hash(const Seed *seed, const uint8_t *data, size_t length)
{
    uint64_t v[4] = {
        seed->k0 ^ 0x736f6d6570736575,
        seed->k1 ^ 0x646f72616e646f6d,
        seed->k0 ^ 0x6c7967656e657261,
        seed->k1 ^ 0x7465646279746573,
    };
    uint64_t last = (uint64_t)length << 56;
    for (; length >= 8; data += 8, length -= 8) {
        uint64_t word = load_u64(data);
        v[3] ^= word;
        sip_round(v);
        v[0] ^= word;
    }
    for (size_t i = 0; i < length; i++)
        last |= (uint64_t)data[i] << 8 * i;
    v[3] ^= last;
    sip_round(v);
    v[0] ^= last;
    v[2] ^= 0xff;
    sip_round(v), sip_round(v), sip_round(v);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}

/* Apply the final bit mixing of MurmurHash3. */
static inline uint64_t murmur_fmix(uint64_t k)
{
    k = (k ^ k >> 33) * 0xff51afd7ed558ccd;
    k = (k ^ k >> 33) * 0xc4ceb9fe1a85ec53;
    return k ^ k >> 33;
}

typedef struct {
    uint64_t low, high;
} Hash128;

/* Return MurmurHash3_x64_128 (Appleby) with seed 0, like ``mmh3.mmh3_x64_128_digest``. */
static Hash128 murmur_hash128(const uint8_t *data, size_t length)
{
    const uint64_t c1 = 0x87c37b91114253d5, c2 = 0x4cf5ad432745937f;
    uint64_t h1 = 0, h2 = 0, size = length;
    for (; length >= 16; data += 16, length -= 16) {
        h1 ^= rotl64(load_u64(data) * c1, 31) * c2;
        h1 = (rotl64(h1, 27) + h2) * 5 + 0x52dce729;
        h2 ^= rotl64(load_u64(data + 8) * c2, 33) * c1;
        h2 = (rotl64(h2, 31) + h1) * 5 + 0x38495ab5;
    }
    uint8_t tail[16] = {0};
    memcpy(tail, data, length);
    if (length > 8)
        h2 ^= rotl64(load_u64(tail + 8) * c2, 33) * c1;
    if (length > 0)
        h1 ^= rotl64(load_u64(tail) * c1, 31) * c2;
    h1 ^= size, h2 ^= size;
    h1 += h2, h2 += h1;
    h1 = murmur_fmix(h1), h2 = murmur_fmix(h2);
    return (Hash128){h1 + h2, h1 + 2 * h2};
}

/* Like ``mmh3.hash64``. The seed is fixed because all replicas must choose the same keys to evict. */
static inline uint64_t murmur_hash(const uint8_t *data, size_t length)
{
    return murmur_hash128(data, length).low;
}
