"""The ``certs`` command, which manages a private CA and node and client certificates."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from raftcache.cli.command import Command, Group
from raftcache.common.terminal import echo
from raftcache.tools.ca import CA_DAYS, CERT_DAYS, LOOPBACK, CaDirectory
from raftcache.tools.errors import CommandError
from raftcache.tools.formatting import pluralize

_Dir = Annotated[
    Path, typer.Option("--dir", metavar="DIR", help="Directory for the CA and its certificates.")
]
_Days = Annotated[
    int, typer.Option(metavar="N", min=1, max=36_500, help="Validity period in days.")
]


def add_to(app: typer.Typer) -> None:
    certs = typer.Typer(
        cls=Group, help="Manage a private CA and TLS certificates.", no_args_is_help=True
    )
    for command in (init, node, client, revoke):
        certs.command(cls=Command)(command)
    app.add_typer(certs, name="certs")


@contextlib.contextmanager
def _handle_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from None


def init(directory: _Dir = Path("certs"), days: _Days = CA_DAYS) -> None:
    """Create a certificate authority.

    Distribute ca.crt to all nodes and clients. Keep ca.key secret; nodes do not need it.
    """
    with _handle_errors():
        CaDirectory(directory).init(days)
    echo(f"{directory / 'ca.crt'}: CA certificate; distribute it to nodes and clients")
    echo(f"{directory / 'ca.crl'}: certificate revocation list; distribute it to nodes")
    echo(f"{directory / 'ca.key'}: CA private key; keep it secret")


def node(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Node ID.")],
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="HOST",
            help="Host name or IP address that clients use to reach the node. May be repeated."
            " NAME and localhost are always included.",
            show_default="the hosts in the previous certificate",
        ),
    ] = None,
    directory: _Dir = Path("certs"),
    days: _Days = CERT_DAYS,
) -> None:
    """Issue or renew a node certificate (NAME.crt and NAME.key)."""
    hosts = [each.strip(" []") for value in host or () for each in value.split(",")]
    with _handle_errors():
        hosts = hosts or CaDirectory(directory).hosts(name)
        certificate, key = CaDirectory(directory).issue(name, node=True, hosts=hosts, days=days)
    names = ", ".join(dict.fromkeys([name, *hosts, *LOOPBACK]))
    validity = pluralize(days, "day")
    echo(f"{certificate}, {key}: node certificate for {names}; valid for {validity}")


def client(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Client or ACL user name.")],
    directory: _Dir = Path("certs"),
    days: _Days = CERT_DAYS,
) -> None:
    """Issue or renew a client certificate (NAME.crt and NAME.key)."""
    with _handle_errors():
        certificate, key = CaDirectory(directory).issue(name, node=False, days=days)
    validity = pluralize(days, "day")
    echo(f"{certificate}, {key}: client certificate for {name}; valid for {validity}")


def revoke(
    name: Annotated[
        str, typer.Argument(metavar="NAME|FILE", help="Node or client name, or a certificate file.")
    ],
    directory: _Dir = Path("certs"),
) -> None:
    """Revoke all certificates issued for NAME by adding them to ca.crl."""
    with _handle_errors():
        count = CaDirectory(directory).revoke(name)
    revoked = f"revoked {count} certificate{'s' if count > 1 else ''} for {name}"
    remedy = "copy this file to tls_crl_file and peer_crl_file on every node"
    echo(f"{directory / 'ca.crl'}: {revoked}; {remedy}")
