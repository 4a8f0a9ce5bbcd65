"""Helpers that any package can import. They need only the standard library.

- ``config_file``: reading of ``node.toml``.
- ``credential_format``: parsing of passwords, secrets, user names and tokens.
- ``hash_tags``: the hashed part of a key.
- ``installation``: the check for the ``server`` extra and the C extension.
- ``interrupts``: the signal handler that interrupts a command.
- ``lease_clock``: the clock that runs during a suspend.
- ``network_errors``: messages for connection and TLS errors.
- ``terminal``: escaping of printed text.
- ``trust``: revocation checks of a TLS context.
- ``units``: parsing and formatting of durations and sizes.
"""
