#!/usr/bin/env bash
# unpack-debian.sh [--whole] RELEASE DIRECTORY PACKAGE...
# Unpacks packages of a Debian release and their dependencies into DIRECTORY/root, from the mirror that apt uses.
# Installs nothing, and leaves apt's own state unchanged. Does nothing if DIRECTORY already has these packages.
# Of this machine's own release, it leaves out the dependencies that are installed, except with --whole.
set -euo pipefail
is_whole=false
if [ "$1" = --whole ]; then
    is_whole=true
    shift
fi
release=$1
directory=$(realpath -m "$2")
shift 2
[ "$(cat "$directory/unpacked" 2>/dev/null)" != "$release $*" ] || exit 0

own_release=$(. /etc/os-release && echo "$VERSION_CODENAME")
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: $own_release" "Component: main" | sed -n 1p)
[ -n "$mirror" ] || { echo "unpack-debian: apt has no source for Debian $own_release" >&2; exit 1; }

apt=$directory/apt
rm -rf "$apt" "$directory/root" "$directory/unpacked"
mkdir -p "$apt"/{lists,archives}/partial "$directory/root"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main" >"$apt/sources.list"
if [ "$release" = "$own_release" ] && ! $is_whole; then
    cp /var/lib/dpkg/status "$apt/status"
else
    : >"$apt/status" # another release needs all of its own libraries
fi
cat >"$apt/apt.conf" <<END
Dir::Etc::SourceList "$apt/sources.list";
Dir::Etc::SourceParts "/dev/null";
Dir::State::Lists "$apt/lists";
Dir::State::status "$apt/status";
Dir::Cache "$apt";
APT::Sandbox::User "root";
Acquire::Languages "none";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
END
apt-get -qq -c "$apt/apt.conf" update
apt-get -qq -c "$apt/apt.conf" install --download-only --reinstall --no-install-recommends "$@"
for package in "$apt"/archives/*.deb; do
    dpkg-deb --extract "$package" "$directory/root"
done
rm -r "$apt"
echo "$release $*" >"$directory/unpacked"
