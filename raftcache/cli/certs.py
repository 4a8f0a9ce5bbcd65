"""``raftcache certs``: a CA of one's own, and certificates for nodes and clients."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from raftcache.tools.ca import CA_DAYS, DAYS, LOOPBACK, CertsError, Directory

_Dir = Annotated[
    Path, typer.Option("--dir", metavar="DIR", help="Directory of the CA and its certificates.")
]
_Days = Annotated[int, typer.Option(metavar="N", min=1, max=36_500, help="Days until it expires.")]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    certs = typer.Typer(help="Make a CA, and certificates for TLS.", no_args_is_help=True)
    for command in (init, node, client, revoke):
        certs.command()(command)
    app.add_typer(certs, name="certs")


@contextlib.contextmanager
def _reported() -> Iterator[None]:
    try:
        yield
    except (CertsError, OSError) as error:
        said = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else error
        typer.echo(f"raftcache certs: {said}", err=True)
        raise typer.Exit(1) from None


def init(directory: _Dir = Path("certs"), days: _Days = CA_DAYS) -> None:
    """Make a CA: ca.crt for all who are to trust it, and ca.key, which no node needs."""
    with _reported():
        Directory(directory).init(days)
    typer.echo(f"{directory / 'ca.crt'}: the CA's certificate, for nodes and clients")
    typer.echo(f"{directory / 'ca.crl'}: its list of revoked certificates, for nodes")
    typer.echo(f"{directory / 'ca.key'}: its key; keep it to yourself")


def node(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Id of the node.")],
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="HOST",
            help="Host name or IP address at which clients reach it; repeat it for several.",
            show_default="those of its last certificate, and always NAME and localhost",
        ),
    ] = None,
    directory: _Dir = Path("certs"),
    days: _Days = DAYS,
) -> None:
    """Make or renew the certificate of a node: NAME.crt and NAME.key."""
    hosts = [each.strip(" []") for given in host or () for each in given.split(",")]
    with _reported():
        hosts = hosts or Directory(directory).hosts(name)
        certificate, key = Directory(directory).issue(name, node=True, hosts=hosts, days=days)
    names = ", ".join(dict.fromkeys([name, *hosts, *LOOPBACK]))
    typer.echo(f"{certificate}, {key}: for {names}; valid for {days} days")


def client(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the client or its user.")],
    directory: _Dir = Path("certs"),
    days: _Days = DAYS,
) -> None:
    """Make or renew the certificate of a client: NAME.crt and NAME.key."""
    with _reported():
        certificate, key = Directory(directory).issue(name, node=False, days=days)
    typer.echo(f"{certificate}, {key}: for the client {name}; valid for {days} days")


def revoke(
    name: Annotated[
        str, typer.Argument(metavar="NAME|FILE", help="A node or client, or one certificate.")
    ],
    directory: _Dir = Path("certs"),
) -> None:
    """Put all certificates made for NAME so far on the list ca.crl."""
    with _reported():
        count = Directory(directory).revoke(name)
    revoked = f"{count} certificate{'s' if count > 1 else ''} of {name} revoked"
    typer.echo(f"{directory / 'ca.crl'}: {revoked}; copy it to every node's tls_crl_file")
