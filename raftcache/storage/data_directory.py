"""A node's data directory, which is bound to one node of one cluster and locked by one process.

- ``lock``: held by the process that uses the directory.
- ``identity.json``: the format version, node ID, cluster name, bootstrap settings and WAL checksum
  seed.
- ``members``: the cluster ID, membership list and incarnations (process start IDs).
- ``scripts``: scripts loaded by Redis clients.
- ``users``: the last known ACL users.
- ``placement``: the last known replica placement of each group.
- ``applying``: the entry that each replica is applying (see ``raft.log.apply_record``).
- ``log/journal-NUMBER``: segments of the WAL shared by all groups.
- ``group-NUMBER/``: a group's snapshots, and a ``state`` file that records whether its log is
  complete. Only that file remains after the replica has moved to another node.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Final

import msgspec
import structlog

from raftcache import __version__
from raftcache.config.limits import MAX_GROUPS
from raftcache.raft.log.apply_record import RECORD_BYTES, ApplyRecord
from raftcache.raft.log.log_entries import CORRUPTION_REMEDY, CorruptDataError
from raftcache.raft.member_list import BootstrapConfig, MemberList
from raftcache.runtime import cluster_version
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime
from raftcache.storage.format import NumberedFiles
from raftcache.storage.group_log import GroupLog
from raftcache.storage.member_file import MemberFile, decode_members
from raftcache.storage.removed_log import RemovedLog
from raftcache.storage.state_file import LogState, read_state
from raftcache.storage.stored_logs import StoredLog, read_logs
from raftcache.storage.wal import WriteAheadLog

MAGIC: Final = "raftcache-data"
DATA_FORMAT: Final = 3
"""Version of the files' layout. The cluster version covers the meaning of their entries."""

_IDENTITY: Final = "identity.json"
_DATA_FILES: Final = ("log", "members", "placement", "scripts", "users")
"""Files that are created only after ``identity.json`` is durable."""
_GROUPS: Final = NumberedFiles("group", digits=4)
_STATES_WITH_DATA: Final = (LogState.COMPLETE, LogState.OUTDATED)


class StorageError(Exception):
    """The data directory cannot be used. The message gives the cause and the remedy."""


class DirectoryIdentity(msgspec.Struct):
    """The owner of a data directory. With another node's data, a node could vote twice."""

    cluster: str
    node: str
    layout: BootstrapConfig
    """The settings at bootstrap. The members and replication may have changed since."""


class _Preamble(msgspec.Struct):
    """The fields of ``identity.json`` that identify the format of the directory."""

    magic: str = ""
    format: int = 0


class IdentityFile(DirectoryIdentity, forbid_unknown_fields=True):
    """The content of ``identity.json``."""

    magic: str
    format: int
    topology: str
    """Digest of ``layout``, to detect corruption."""
    seeds: tuple[int, int]
    """Seed of the WAL checksums (see ``storage.format``), stored twice to detect corruption."""


class DataDirectory:
    """An open data directory, locked until ``close`` is called or the process exits."""

    def __init__(
        self,
        runtime: Runtime,
        path: str,
        identity: DirectoryIdentity,
        check: Callable[[MemberList, Iterator[StoredLog]], str | None] = lambda _, __: None,
    ) -> None:
        """Open or create the directory at ``path``.

        Args:
            check: Is called before any change, and may return a reason to reject the directory.

        Raises:
            StorageError: The directory is in use, belongs to another node, has an unsupported
                format, or cannot be read or written.
            CorruptDataError: The data is corrupt.
            ReleaseError: The data has the cluster version of a later release.
        """
        self._logs: dict[int, GroupLog] = {}
        self._removed: dict[int, RemovedLog] = {}
        self._runtime = runtime
        self._path = path
        self.scripts = f"{path}/scripts"
        self.users = f"{path}/users"
        self.placement = f"{path}/placement"
        disk = runtime.disk
        locks = ExitStack()
        self._release = locks.close

        def lock(name: str) -> None:
            try:
                locks.callback(disk.lock(f"{path}/{name}"))
            except BlockingIOError:
                raise StorageError(
                    f"{path}: another process is using this data directory"
                ) from None

        try:
            disk.make_directory(path)
            self._read_identity()  # both checks precede any change, even the lock file
            self._check_cluster_version(identity.node, self._read_member_list())
            lock("lock")
            found = self._claim(identity)
            lock(_IDENTITY)  # an operator may have deleted the lock file, taking it for stale
            numbers = _GROUPS.numbers(disk.list(path))
            states = {group: read_state(disk, self._directory(group))[0] for group in numbers}
            with_data = {x: self._directory(x) for x in numbers if states[x] in _STATES_WITH_DATA}
            logs = read_logs(runtime, f"{path}/log", found.seeds[0], with_data)
            if reason := check(self._read_member_list(), logs):
                raise StorageError(f"{path}: {reason}")
            self.members = MemberFile(runtime, path)
            used = self.members.state.cluster_id or {*states.values()} & {*_STATES_WITH_DATA}
            if not used and found.layout != identity.layout:
                found = self._write_identity(identity, found.seeds[0])
                lock(_IDENTITY)
            self.bootstrap_config = found.layout
            self.wal = WriteAheadLog.open(runtime, f"{path}/log", found.seeds[0])
            self._apply_records = self._map_apply_records()
            self.groups = self._find_replicas(states)
            """Groups with a replica at startup. Open each with ``group_log`` immediately."""
        except OSError as error:
            self._release()
            raise StorageError(f"{path}: {error.strerror or error}") from error
        except StorageError, CorruptDataError:
            self._release()
            raise

    def _read_identity(self) -> IdentityFile | None:
        """Read ``identity.json`` without modifying anything. Return None for a new directory."""
        disk = self._runtime.disk
        name = f"{self._path}/{_IDENTITY}"
        names = disk.list(self._path)
        if _IDENTITY not in names:
            if _GROUPS.numbers(names) or any(each in names for each in _DATA_FILES):
                raise StorageError(
                    f"{name}: missing, so the format and owner of the existing data are unknown."
                    f" Nothing was modified. Use another data_dir, or {CORRUPTION_REMEDY}"
                )
            return None
        content = disk.read(name)
        try:
            self._check_format(msgspec.json.decode(content, type=_Preamble))
            return msgspec.json.decode(content, type=IdentityFile)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageError(f"{name}: unreadable: {error}") from None

    def _check_format(self, found: _Preamble) -> None:
        if found.magic != MAGIC:
            raise self._format_error("it was written by a pre-release build or another application")
        if found.format != DATA_FORMAT:
            raise self._format_error(
                f"it has format {found.format}, and this release reads only format {DATA_FORMAT}"
            )

    def _format_error(self, cause: str) -> StorageError:
        return StorageError(
            f"{self._path}: unsupported data directory format: {cause}. Nothing was modified. To"
            " keep the data, start the build that wrote it and run that build's `raftcache backup`."
            " Then start this release on empty directories and run `raftcache restore --users`."
            " Otherwise, empty the directory or use another data_dir; the node then recovers from"
            " the other members, if they run this release"
        )

    def _read_member_list(self) -> MemberList:
        disk = self._runtime.disk
        path = f"{self._path}/members"
        if "members" not in disk.list(self._path):
            return MemberList()
        try:
            return decode_members(path, disk.read(path))[1].member_list
        except msgspec.ValidationError as error:
            raise self._format_error(f"its members file is of another build ({error})") from None

    def _check_cluster_version(self, node: str, listed: MemberList) -> None:
        version = listed.cluster_version
        if version > cluster_version.CLUSTER_VERSION:
            profiles = (each.profile for each in listed.members)
            needed = cluster_version.releases_of(
                version, (x.release for x in profiles if x.cluster_version >= version)
            )
            raise cluster_version.ReleaseError(
                f"{cluster_version.describe_mismatch(node, __version__, needed)}. {self._path} has"
                f" cluster version {version} and was not modified"
            )
        if version and version not in cluster_version.STORED_VERSIONS:
            raise self._format_error(f"it has cluster version {version}, which was never released")

    def _claim(self, identity: DirectoryIdentity) -> IdentityFile:
        """Verify that the directory belongs to this node, or claim it if it is new."""
        found = self._read_identity()
        if found is None:
            return self._write_identity(identity, self._runtime.random.getrandbits(32))
        for field in ("cluster", "node"):
            actual = getattr(found, field)
            expected = getattr(identity, field)
            if actual != expected:
                raise self._ownership_error(field, f"{actual!r}, not {expected!r}")
        if found.layout.digest != found.topology or found.seeds[0] != found.seeds[1]:
            raise StorageError(f"{self._path}/{_IDENTITY}: corrupt; {CORRUPTION_REMEDY}")
        return found

    def _write_identity(self, identity: DirectoryIdentity, seed: int) -> IdentityFile:
        layout = identity.layout
        content = IdentityFile(
            identity.cluster, identity.node, layout, MAGIC, DATA_FORMAT, layout.digest, (seed, seed)
        )
        self._runtime.disk.replace(f"{self._path}/{_IDENTITY}", msgspec.json.encode(content))
        return content

    def _ownership_error(self, setting: str, owner: str) -> StorageError:
        mark("data directory with different owner rejected")
        return StorageError(
            f"{self._path}: this data directory belongs to {setting} {owner}; use another data_dir"
            f" or correct the {setting} setting"
        )

    def available_bytes(self) -> int:
        """Return the free disk space, or 0 if the disk fails."""
        try:
            return self._runtime.disk.available_bytes(self._path)
        except OSError:
            return 0

    # -- groups

    def _directory(self, group: int) -> str:
        return f"{self._path}/{_GROUPS.name(group)}"

    def _map_apply_records(self) -> memoryview:
        """Map the ``applying`` file, or use ordinary memory so as to start on a full disk."""
        size = MAX_GROUPS * RECORD_BYTES
        try:
            return self._runtime.disk.map(f"{self._path}/applying", size)
        except OSError as error:
            structlog.get_logger().warning(
                "cannot map the crash record file: log entries that crash the process will not"
                " be detected",
                error=str(error),
            )
            return memoryview(bytearray(size))

    def _find_replicas(self, states: dict[int, LogState | None]) -> list[int]:
        """Return the groups that have a replica here, and resume interrupted removals."""
        groups = []
        for group in sorted({*states, *self.wal.unregistered_groups}):
            if group < MAX_GROUPS and states.get(group) is not LogState.REMOVED:
                groups.append(group)
            elif group in self.wal.unregistered_groups:
                # Sync the ``state`` file's rename. Otherwise, a power failure could bring back a
                # state that declares the emptied log complete.
                self._runtime.disk.make_directory(self._directory(group))
                self.remove(group)
        return groups

    def group_log(self, group: int) -> GroupLog:
        """Recover or create the log of a group.

        Raises:
            CorruptDataError: The log or snapshot is corrupt.
            OSError: An I/O error occurred, or a previous replica is still being removed.
        """
        if group in self._removed and not self._removed[group].finished:
            raise BlockingIOError(f"a previous replica of group {group} is still being removed")
        log = GroupLog.open(self._runtime, self.wal, group, self._directory(group))
        start = group * RECORD_BYTES
        log.apply_record = ApplyRecord(self._apply_records[start : start + RECORD_BYTES])
        if not log.entries:
            log.apply_record.clear()
        self._logs[group] = log
        self._removed.pop(group, None)
        return log

    def remove(self, group: int) -> None:
        """Delete a group's log and snapshots in the background. The log must be closed."""
        directory = self._directory(group)
        old_log = self._logs.pop(group, None)
        self._removed[group] = RemovedLog(self._runtime, self.wal, group, directory, old_log)

    def close(self) -> None:
        """Release the directory for another process. The group logs must be closed first."""
        for removed in self._removed.values():
            removed.close()
        self.wal.close()
        self.members.close()
        self._release()
