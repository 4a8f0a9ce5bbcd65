"""Manifests, which map the votes of a commit to the forwarded batches in it (see ``resolver``)."""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftcache.cache.engine.vote_receipts import encode_retained
from raftcache.cache.ops import Prepare, Result
from raftcache.cluster.messages import Ticket


class Run(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The ``count`` transactions of one pipeline in a commit, from ``index`` in their batch."""

    ticket: Ticket
    index: int
    count: int
    start: int
    """Position of the first one in the operations of an epoch or the results of an evaluation."""
    earlier: int
    """Number of the transactions before ``index`` whose results are in ``Manifest.earlier``."""


class Manifest(msgspec.Struct, array_like=True, gc=False):
    """The content of ``Prepare.manifest``. Only the first vote has the fields after ``groups``."""

    indexes: list[int]
    """See ``Slice.indexes``."""
    groups: list[int]
    """The groups that vote."""
    votes: int = 0
    runs: Sequence[Run] = ()
    is_epoch: bool = False
    earlier: bytes = b""
    """For each run in turn, the results of its pipeline that no earlier commit has recorded."""
    evaluated: bytes = b""
    """The results, if the sequencer has evaluated the transactions."""


_encode: Final = msgspec.msgpack.Encoder().encode
decode_manifest: Final = msgspec.msgpack.Decoder(Manifest).decode


class ForwardedRuns:
    """The runs that other nodes have in one commit, and the outcome of its last attempt."""

    def __init__(self) -> None:
        self.runs: list[Run] = []
        self.earlier: list[Result] = []
        self.is_epoch = False
        self.has_local_clients = True
        self.committed: bool | None = False
        """Whether all groups have voted yes, or None if that is unknown."""
        self.rejected: tuple[int, ...] | None = None
        """``Decide.rejected``, if ``committed``."""
        self.fenced = False
        """Whether a group's fence has rejected the commit, so that no retry can succeed."""

    def attach(
        self,
        requests: Sequence[tuple[int, Prepare]],
        indexes: Sequence[Sequence[int]] = (),
        evaluated: Sequence[Result] = (),
    ) -> Sequence[tuple[int, Prepare]]:
        """Add manifests to ``requests``, given each slice's ``indexes`` or else the results."""
        if not self.runs:
            return requests
        groups = sorted({group for group, _ in requests})
        manifests = [Manifest([*each], groups) for each in indexes or [()] * len(requests)]
        manifests[0] = Manifest(
            manifests[0].indexes,
            groups,
            len(requests),
            self.runs,
            self.is_epoch,
            encode_retained(self.earlier),
            encode_retained(evaluated) if evaluated else b"",
        )
        stamps = [run.ticket.stamp for run in self.runs]
        bounds = min(stamps), max(stamps)
        return [
            (group, replace(prepare, stamps=bounds, manifest=_encode(manifest)))
            for (group, prepare), manifest in zip(requests, manifests, strict=True)
        ]
