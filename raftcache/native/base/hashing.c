#include "hashing.h"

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

static inline void sip_round(uint64_t v[4])
{
    v[0] += v[1];
    v[2] += v[3];
    v[1] = rotl64(v[1], 13) ^ v[0];
    v[3] = rotl64(v[3], 16) ^ v[2];
    v[0] = rotl64(v[0], 32);
    v[2] += v[1];
    v[0] += v[3];
    v[1] = rotl64(v[1], 17) ^ v[2];
    v[3] = rotl64(v[3], 21) ^ v[0];
    v[2] = rotl64(v[2], 32);
}

uint64_t sip_hash(const Seed *seed, const uint8_t *data, size_t length)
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
    sip_round(v);
    sip_round(v);
    sip_round(v);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}

/* Apply the final bit mixing of MurmurHash3. */
static inline uint64_t murmur_fmix(uint64_t k)
{
    k = (k ^ k >> 33) * 0xff51afd7ed558ccd;
    k = (k ^ k >> 33) * 0xc4ceb9fe1a85ec53;
    return k ^ k >> 33;
}

Hash128 murmur_hash128(const uint8_t *data, size_t length)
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
    h1 ^= size;
    h2 ^= size;
    h1 += h2;
    h2 += h1;
    h1 = murmur_fmix(h1);
    h2 = murmur_fmix(h2);
    return (Hash128){h1 + h2, h1 + 2 * h2};
}

static inline void blake_mix(uint64_t v[16], int a, int b, int c, int d, uint64_t x, uint64_t y)
{
    v[a] += v[b] + x;
    v[d] = rotl64(v[d] ^ v[a], 32);
    v[c] += v[d];
    v[b] = rotl64(v[b] ^ v[c], 40);
    v[a] += v[b] + y;
    v[d] = rotl64(v[d] ^ v[a], 48);
    v[c] += v[d];
    v[b] = rotl64(v[b] ^ v[c], 1);
}

uint64_t blake_hash(const uint8_t *data, size_t length)
{
    static const uint64_t iv[8] = {
        0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
        0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179,
    };
    /* The message schedule of each round, with one index per hexadecimal digit. */
    static const uint64_t sigma[10] = {
        0x0123456789abcdef, 0xea489fd61c02b753, 0xb8c052fdae367194, 0x7931dcbe265a40f8, 0x905724afe1bc683d,
        0x2c6a0b834d75fe19, 0xc51fed4a0763928b, 0xdb7ec13950f4862a, 0x6fe9b308c2d714a5, 0xa2847615fb9e3cd0,
    };
    uint64_t h[8], v[16];
    memcpy(h, iv, sizeof h);
    h[0] ^= 0x01010040;
    size_t done = 0;
    do {
        uint64_t block[16] = {0};
        size_t size = length - done < sizeof block ? length - done : sizeof block;
        memcpy(block, data + done, size);
        done += size;
        memcpy(v, h, sizeof h);
        memcpy(v + 8, iv, sizeof iv);
        v[12] ^= done;
        v[14] ^= done == length ? UINT64_MAX : 0;
#pragma GCC unroll 96
        for (int step = 0; step < 96; step++) { /* 12 rounds of 4 columns and 4 diagonals */
            int i = step % 4, slope = step / 4 % 2;
            uint64_t pair = sigma[step / 8 % 10] >> (56 - step % 8 * 8);
            blake_mix(v, i, 4 + (i + slope) % 4, 8 + (i + 2 * slope) % 4, 12 + (i + 3 * slope) % 4,
                      block[pair >> 4 & 15], block[pair & 15]);
        }
        for (int i = 0; i < 8; i++)
            h[i] ^= v[i] ^ v[i + 8];
    } while (done < length);
    return h[0];
}
