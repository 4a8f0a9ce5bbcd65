"""Schemathesis runner for a server's OpenAPI document."""

import asyncio
import os
import sys
from pathlib import Path

CONFIGURATION = """
[checks]
positive_data_acceptance.expected-statuses = ["2xx", "3xx", 404, 409, 412, 422]
negative_data_rejection.expected-statuses = [400, 401, 404, 405, 412, 413, 414, 415, 417, 422, 431]

[[operations]]
include-path-regex = "^/v1/keys/.key./(incr|expire|release)$"
checks.unsupported_method.enabled = false
checks.allow_header_conformance.enabled = false
"""
EXAMPLES = 40


async def fuzz(port: int, directory: Path, *options: str) -> tuple[int, str]:
    """Run Schemathesis against the server on ``port``, and return its exit status and output."""
    configuration = directory / "schemathesis.toml"
    configuration.write_text(CONFIGURATION)
    process = await asyncio.create_subprocess_exec(
        str(Path(sys.executable).with_name("schemathesis")),
        *("--config-file", str(configuration), "run"),
        f"http://127.0.0.1:{port}/openapi.json",
        *("--phases", "examples,coverage,fuzzing", "--no-color"),
        *("--seed", "1", "--max-examples", str(EXAMPLES), *options),
        cwd=directory,
        env=os.environ | {"SCHEMATHESIS_HOOKS": str(Path(__file__).with_name("openapi_hooks.py"))},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode(errors="replace")


EXAMPLE_REJECTIONS = {
    "forceRecovery": 409,
    "removeMembers": 409,
    "skipEntry": 409,
    "getBackupPage": 410,
}
"""The status of each operation whose example names a missing token, node, entry or backup."""
