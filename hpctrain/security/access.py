"""Access control: the Unix permissions of `run.private` and `run.group`, and those that follow a job's data.

The mode of a folder keeps strangers out. Its default ACL, which replaces an inherited one and overrides the umask,
gives new files their permissions, whichever process creates them. The umask covers files elsewhere.

Permissions that follow the data are gentler, because nobody has asked for them. They only take rights away, and only
from what hpctrain creates. The mode of a new folder does that. The umask changes only for a folder that is too open.
"""

from __future__ import annotations

import grp
import os
import pwd
import stat
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.security.readers import (
    ACL,
    ACL_GROUP,
    ACL_OTHERS,
    ACL_OWNER,
    ACL_VERSION,
    Readers,
    common_readers,
    own_readers,
    readers_above,
)

_DEFAULT_ACL = "system.posix_acl_default"


@dataclass(frozen=True)
class Access:
    """Who may use the files of a run: the owner and `group`. It is false without `private` and `group`.

    The user's umask then decides, except that only `readers` get rights: see `job/data_access.py`.
    Methods raise OSError, and subclasses of InputError.
    """

    private: bool = False
    group: str = ""
    readers: Readers = None

    def __bool__(self) -> bool:
        return self.private or bool(self.group)

    def __str__(self) -> str:
        return f"the group {self.group}" if self.group else f"the user {user_name(os.geteuid())}"

    @property
    def limits(self) -> bool:
        """Whether it keeps anybody out."""
        return bool(self) or self.readers is not None

    def is_too_open(self, folder: Path) -> bool:
        """Whether users other than `readers` can pass this folder, once they have reached it."""
        return self.excludes_some(None if _others_pass(folder) else own_readers(folder))

    def excludes_some(self, others: Readers) -> bool:
        """Whether some of these are not among `readers`."""
        return common_readers([others, self.readers]) != others

    def _withheld(self, gid: int) -> int:
        """The bits of a mode that a file of this group must not have."""
        if self.readers is None:
            return 0
        return 0o007 if gid in self.readers else 0o077

    @cached_property
    def gid(self) -> int:
        """The number of the group; -1 without one. Raises SettingsError unless this process is a member."""
        if not self.group:
            return -1
        own = {os.getegid(), *os.getgroups()}
        with suppress(KeyError, ValueError):
            gid = int(self.group) if self.group.isdecimal() else grp.getgrnam(self.group).gr_gid
            if gid in own or (os.geteuid() == 0 and gid < 2**32 - 1):
                return gid
        names = ", ".join(sorted(map(_group_name, own)))
        raise SettingsError(f'run.group is "{self.group}", but must be a group of {user_name(os.geteuid())}: {names}')

    @contextmanager
    def umask(self, folder: Path | None = None) -> Iterator[None]:
        """Context for writing to `folder` and elsewhere. Nothing becomes writable for all, even without restriction."""
        before = os.umask(0o077)
        try:
            if not self:
                withheld = self._withheld(_gid_of_new_files(folder)) if folder and self.is_too_open(folder) else 0
                os.umask(before | 0o002 | withheld)
            elif folder and self.lacks_acl(folder) and _gid_of_new_files(folder) == self.gid:
                os.umask(0o027)  # with 007 the user's primary group could change files elsewhere
            yield
        finally:
            os.umask(before)

    def lacks_acl(self, folder: Path) -> bool:
        """Whether the group can change new files in a folder of `make_folder` only after `restrict`."""
        return bool(self.group) and not _has_attribute(folder, _DEFAULT_ACL)

    def make_parents(self, path: Path) -> None:
        """Create the missing folders above `path`. They pass nothing on: other runs may use them."""
        for parent in reversed([parent for parent in path.parents if not parent.exists()]):
            with suppress(FileExistsError):
                parent.mkdir(0o700 if self else 0o777)
                if self.group:
                    self._set(parent, 0o770)

    def make_folder(self, folder: Path) -> None:
        """Create a folder. `private` and `group` also restrict an existing one, but not its content."""
        gid, mode = self.gid, 0o770 if self.group else 0o700
        self.make_parents(folder)
        if not self:
            if not folder.is_dir():
                folder.mkdir(exist_ok=True)
                self.limit_new_folder(folder)
            return
        folder.mkdir(0o700, exist_ok=True)
        folder = folder.resolve()

        def is_restricted() -> bool:
            status = folder.stat()
            return status.st_mode & 0o777 == mode and gid in (-1, status.st_gid) and self._is_member(status)

        has_other_uses = Path.cwd().is_relative_to(folder) or folder == Path(os.path.expanduser("~")).resolve()
        if (has_other_uses or folder.stat().st_mode & stat.S_ISVTX) and not is_restricted():
            raise SettingsError(
                f"{folder} is a working, home or temporary directory, which is not handed to {self} alone: name a "
                "folder below it"
            )
        self.restrict(folder)
        if not is_restricted():
            raise EnvironmentProblem(
                f"{folder} cannot be restricted to {self}: it stays {_described(folder.stat())}. Use a folder of your "
                "own, on a file system with Unix permissions"
            )

    def limit_new_folder(self, folder: Path) -> None:
        """Keep all but `readers` out of an empty folder, or else remove it."""
        if self.readers is None:
            return
        self.restrict(folder)
        if self.is_too_open(folder) and self.excludes_some(readers_above(folder)):
            described = _described(folder.stat())
            folder.rmdir()
            raise EnvironmentProblem(
                f"{folder} would show the data to users who cannot read them, because it stays {described}: use a "
                "file system with Unix permissions, or set run.private=false"
            )

    def restrict(self, path: Path | int) -> None:
        """Set the permissions of a file, folder or descriptor, if it is this user's. Links are left alone."""
        status = os.stat(path) if isinstance(path, int) else path.lstat()
        if status.st_uid != os.geteuid() or not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
            return
        if not self:
            if surplus := status.st_mode & self._withheld(status.st_gid):
                with suppress(PermissionError):  # a file system without modes: see `limit_new_folder`
                    os.chmod(path, stat.S_IMODE(status.st_mode) & ~surplus)
        elif stat.S_ISREG(status.st_mode):
            own = status.st_mode & 0o700
            self._set(path, own | own >> 3 if self.group else own)
        else:
            # An inherited setgid bit stays: quotas of projects go by the group.
            self._set(path, 0o2770 if self.group else 0o700 | status.st_mode & stat.S_ISGID)
            rights = {ACL_OWNER: 7, ACL_GROUP: 7 if self.group else 0, ACL_OTHERS: 0}
            entries = b"".join(struct.pack("<HHi", *entry, -1) for entry in rights.items())
            with suppress(OSError, AttributeError):  # no POSIX ACLs here
                os.setxattr(path, _DEFAULT_ACL, struct.pack("<I", ACL_VERSION) + entries)

    def restrict_tree(self, path: Path) -> None:
        """The same with all that is below it, if it exists."""
        if self.limits:
            with suppress(FileNotFoundError):
                if path.is_dir() and not path.is_symlink() and os.access(path, os.R_OK):
                    for inner in path.iterdir():
                        self.restrict_tree(inner)
                self.restrict(path)

    def _set(self, path: Path | int, mode: int) -> None:
        if _has_attribute(path, ACL):
            os.chmod(path, mode & 0o700)  # without the ACL, its mask would become the rights of the group
            os.removexattr(path, ACL)
        if self.group:
            os.chown(path, -1, self.gid)
        os.chmod(path, mode)

    def foreign_owner(self, path: Path) -> str:
        """Words for the owner of `path` itself, if that is a stranger; else empty."""
        status = path.lstat()
        return f"the user {user_name(status.st_uid)}" if self and not self._is_member(status) else ""

    def foreign_writers(self, path: Path) -> str:
        """Words for the strangers who can write `path`; empty if none. Without restriction any group is trusted."""
        status = path.stat()
        if status.st_mode & stat.S_IWOTH:
            return "all users"
        if self and status.st_mode & stat.S_IWGRP:
            if _has_attribute(path, ACL):
                return "those in its ACL"
            if status.st_gid != self.gid and not _is_personal_group(status.st_gid):
                return f"the group {_group_name(status.st_gid)}"
        return self.foreign_owner(path)

    def _is_member(self, status: os.stat_result) -> bool:
        """Compute nodes may not know the members of a group, so a file of the group counts as a member's."""
        return status.st_uid in (0, os.geteuid()) or status.st_gid == self.gid

    def closed_parent(self, folder: Path) -> Path | None:
        """A folder above this one that the group cannot pass, if that is certain."""
        parents = folder.resolve().parents if self.group else ()
        return next((parent for parent in parents if not parent.stat().st_mode & 0o011), None)


def strictest(accesses: Iterable[Access]) -> Access:
    """For an output that shows several runs: only those may read it who may read all of them."""
    limiting = {access for access in accesses if access.limits}
    if any(limiting):
        return limiting.pop() if len(limiting) == 1 else Access(private=True)
    return Access(readers=common_readers(access.readers for access in limiting))


def present_umask() -> int:
    """Python can read it only by setting it."""
    umask = os.umask(0o077)
    os.umask(umask)
    return umask


def _others_pass(folder: Path) -> bool:
    return folder.exists() and bool(folder.stat().st_mode & stat.S_IXOTH)


def _gid_of_new_files(folder: Path) -> int:
    with suppress(OSError):
        if (status := folder.stat()).st_mode & stat.S_ISGID:
            return status.st_gid
    return os.getegid()


def user_name(uid: int) -> str:
    """The number, if this host knows no name."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def _is_personal_group(gid: int) -> bool:
    """Systems with umask 002 give each user a group of the same name."""
    try:
        group = grp.getgrgid(gid)
    except KeyError:
        return False
    return {group.gr_name, *group.gr_mem} == {user_name(os.geteuid())}


def _has_attribute(path: Path | int, name: str) -> bool:
    try:
        return bool(os.getxattr(path, name))
    except (OSError, AttributeError):
        return False


def _described(status: os.stat_result) -> str:
    return f"{stat.filemode(status.st_mode)}, of {user_name(status.st_uid)} and the group {_group_name(status.st_gid)}"
