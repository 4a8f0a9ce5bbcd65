"""Tests of the parts of an upload to S3."""

import sys
from importlib import import_module

import pytest

from raftcache.tools.backup import storage
from tests.support.clients import packages

pytestmark = pytest.mark.nightly

MB = 1024 * 1024


@pytest.mark.parametrize(("expected_mb", "part_mb"), [(0, 16), (160_000, 20)])
def test_parts_are_equal_and_allow_the_expected_size(expected_mb, part_mb, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, str(packages.s3())])
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    parts = []

    def call_s3(self, method, *_, Body=b"", **__):  # noqa: N803
        if method == "upload_part":
            parts.append(len(Body))
        return {"UploadId": "1", "ETag": "1"}

    monkeypatch.setattr(import_module("s3fs").S3FileSystem, "call_s3", call_s3)
    pages = [MB + 1000 * number for number in range(45)]
    with storage.open_for_writing("s3://backups/cache.backup") as file:
        file.expect(expected_mb * MB)
        for size in pages:
            file(bytes(size))
    assert parts == [part_mb * MB, part_mb * MB, sum(pages) - 2 * part_mb * MB]
