"""CRC-32 from the fastest installed library."""

try:
    # Same result as zlib, about 4 times faster.
    from isal.isal_zlib import crc32 as crc32
except ImportError:
    from zlib import crc32 as crc32
