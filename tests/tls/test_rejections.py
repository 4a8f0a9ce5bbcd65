"""The message for each defect of a certificate names what to change."""

import ssl
import subprocess
import time
from pathlib import Path

import pytest

from raftcache.common.network_errors import describe_tls_failure
from raftcache.runtime import tls
from raftcache.runtime.tls_files import TlsFiles

pytestmark = pytest.mark.integration

EC = "ec -pkeyopt ec_paramgen_curve:P-256"
CA = "basicConstraints=CA:TRUE"
SERVER = "extendedKeyUsage=serverAuth"
NODE = f"{SERVER},clientAuth"
VALID = {"root": CA, "ca": CA, "leaf": NODE, "key": EC, "digest": "sha256", "chain": "ca.crt"}
SCRIPT = """
issue() {{
    printf '%s\\n' $2 > extensions
    openssl req -newkey $3 -nodes -subj /CN=$1 -keyout $1.key -out request
    openssl x509 -req -in request -extfile extensions -set_serial 1 -out $1.crt $4
}}
issue root '{root}' '{ec}' '-signkey root.key'
issue ca '{ca}' '{ec}' '-CA root.crt -CAkey root.key'
issue n1 '{leaf}' '{key}' '-CA ca.crt -CAkey ca.key -{digest}'
cat {chain} >> n1.crt
"""


def issue(directory: Path, **defect: str) -> list[bytes]:
    """Return a certificate with its intermediate CA, its key, and the root CA."""
    script = SCRIPT.format(ec=EC, **VALID | defect)
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)
    return [(directory / name).read_bytes() for name in ("n1.crt", "n1.key", "root.crt")]


@pytest.mark.parametrize(
    ("peer", "defect", "remedy"),
    [
        ("n1", {"leaf": SERVER}, "must include serverAuth and clientAuth"),
        ("n1", {"leaf": "extendedKeyUsage=clientAuth"}, "must include serverAuth and clientAuth"),
        (None, {"leaf": "extendedKeyUsage=clientAuth"}, "serverAuth for a server"),
        ("n1", {"ca": f"{CA} {SERVER}"}, "its CAs must allow"),
        ("n1", {"leaf": f"{NODE} keyUsage=keyEncipherment"}, "digitalSignature"),
        (None, {"leaf": f"{NODE} keyUsage=cRLSign"}, "digitalSignature"),
        ("n1", {"chain": "/dev/null"}, "append its intermediate CAs"),
        ("n2", {"chain": "/dev/null"}, "expected n2"),
        ("n1", {"ca": "basicConstraints=CA:FALSE"}, "CA:TRUE"),
        ("n1", {"ca": f"{CA} keyUsage=digitalSignature"}, "keyCertSign"),
        ("n1", {"root": f"{CA},pathlen:0"}, "pathlen"),
        (
            "n1",
            {"ca": f"{CA} nameConstraints=permitted;DNS:a", "leaf": f"{NODE} subjectAltName=DNS:b"},
            "nameConstraints",
        ),
        ("n1", {"key": "rsa:1024"}, "2048 bits"),
        (None, {"digest": "sha1"}, "SHA-256"),
    ],
)
def test_rejection_of_own_certificate_names_remedy(
    peer: str | None, defect: dict[str, str], remedy: str, tmp_path: Path
) -> None:
    cert, key, ca = issue(tmp_path, **defect)
    try:
        message = dict(TlsFiles(cert, key, ca, None, peer).problems(time.time()))["certificate"]
    except ValueError as error:
        message = str(error)
    assert remedy in message


def test_both_ends_of_connection_name_missing_usage(tmp_path: Path) -> None:
    cert, key, ca = issue(tmp_path, leaf=SERVER)
    contexts = [tls.context(server=x, cert=cert, key=key, ca=ca) for x in (False, True)]
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = contexts[0].wrap_bio(to_client, to_server, server_hostname="n1")
    server = contexts[1].wrap_bio(to_server, to_client, server_side=True)
    messages = []
    for side in client, server, client, server, client:
        with pytest.raises(ssl.SSLError) as raised:
            side.read()
        messages.append(describe_tls_failure(raised.value))
    assert all("clientAuth" in each for each in messages[-2:])
