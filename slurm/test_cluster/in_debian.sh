#!/usr/bin/env bash
# in_debian.sh RELEASE DIRECTORY COMMAND...: run a command with the Slurm of another Debian. As root.
#
#   slurm/test_cluster/in_debian.sh trixie build/debian-trixie python -m pytest tests/system/slurm
#
# The first call installs that Debian in DIRECTORY with debootstrap, from the mirror that apt uses on this machine.
# The command sees the working directory and the active Python at their usual paths. Only it sees these mounts.
set -euo pipefail
umask 022
PATH="$PATH:/usr/sbin:/sbin"

release=$1
root=$(realpath -m "$2")
shift 2
if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
    echo "in_debian.sh: this needs root and the package debootstrap" >&2
    exit 2
fi

if [ ! -e "$root/.ready" ]; then
    for_tests=slurmctld,slurmd,slurm-client,munge,libpmix2t64,iproute2,procps,git
    for_python=libexpat1,libffi8,libsqlite3-0,libreadline8t64
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' 2>/dev/null | sed -n 1p) || true
    mkdir -p "$root"
    unshare --mount debootstrap --variant=minbase --include="$for_tests,$for_python" "$release" "$root" ${mirror:+"$mirror"}
    touch "$root/.ready"
fi

# Of the system's own Python only the program and its library are taken: all of /usr would hide the other Slurm.
shared_paths=$(python -c '
import sys, sysconfig
base = [sys._base_executable, sysconfig.get_path("stdlib")] if sys.base_prefix == "/usr" else [sys.base_prefix]
print(*base, sys.prefix, sep="\n")')
emulator=${CUDA_EMULATOR_CACHE:-$HOME/.cache/hpctrain-cuda-emulator} # that Debian has no compiler
mkdir -p "$emulator"
shared_paths+=$(printf '\n%s' "$PWD" "$emulator" /etc/hosts "${HPCTRAIN_MPICH_VENV:-}")

enter() {
    local root=$1 shared_paths=$2 path
    shift 2
    mount --bind "$root" "$root" # the nodes can only make namespaces below a mount point
    for path in /dev /proc /sys; do
        mount --rbind "$path" "$root$path"
    done
    mount -t tmpfs tmpfs "$root/run"
    while read -r path; do
        if [ -d "$path" ]; then
            mkdir -p "$root$path"
        else
            touch "$root$path"
        fi
        mount --bind "$path" "$root$path"
    done <<<"$shared_paths"
    exec chroot "$root" env --chdir="$PWD" --unset=TMPDIR "$@"
}
exec unshare --mount bash -euc "$(declare -f enter); enter \"\$@\"" in_debian.sh "$root" "$shared_paths" "$@"
