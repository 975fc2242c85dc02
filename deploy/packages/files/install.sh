#!/bin/sh
# Installs or upgrades Countersign below /usr/local, with its configuration in /etc/countersign.
#
#   ./install.sh            install or upgrade; configuration and data stay
#   ./install.sh --remove   remove the programs; configuration and data stay
set -eu
umask 022
export COUNTERSIGN_BINDIR=/usr/local/bin
cd "$(dirname "$0")"
fail() { echo "install.sh: $*" >&2; exit 1; }

case "$*" in "" | --remove) ;; *) fail "the only option is --remove" ;; esac
[ "$(id -u)" = 0 ] || fail "run this script as root, or use the programs directly from $PWD/usr/bin"
[ ! -e /usr/bin/countersign ] || fail "a package has installed /usr/bin/countersign. Upgrade or remove that package"

if [ "$*" = --remove ]; then
  sh scripts/stop.sh remove
  find usr -type f | while read -r file; do rm -f "/usr/local/${file#usr/}"; done
  rm -rf /usr/local/share/doc/countersign
  sh scripts/reload.sh
  echo "Countersign is removed. Its configuration and data are still in /etc/countersign and /var/lib."
  exit 0
fi

for program in usr/bin/*; do
  "$program" --version >/dev/null ||
    fail "$program does not run on this machine ($(uname -m)). docs/install/linux.md says what each package needs"
done
# A member whose key is in an HSM could not start again.
has_pkcs11() { "$1" version 2>/dev/null | grep -qw cgo; }
if has_pkcs11 /usr/local/bin/countersign && ! has_pkcs11 usr/bin/countersign; then
  fail "the installed program has PKCS#11, but this build does not. Upgrade with countersign-pkcs11, or use --remove first"
fi
# As in reload.sh, which an older release's install.sh does not run when it replaces this release.
grep -qs -e --same-user /usr/local/lib/systemd/system/countersign-proxy@.service || rm -f /etc/countersign/proxies.upgraded
rm -rf /usr/local/share/doc/countersign # pages that this release no longer has
find usr -type f | while read -r file; do
  to=/usr/local/${file#usr/}
  mkdir -p "${to%/*}"
  case $file in
    *.service) sed 's|^ExecStart=/usr/bin/|ExecStart=/usr/local/bin/|' "$file" >"$to.new" ;;
    *) cp "$file" "$to.new" ;;
  esac
  case $file in
    usr/bin/*) chmod 0755 "$to.new" ;;
    *) chmod 0644 "$to.new" ;;
  esac
  mv -f "$to.new" "$to" # a running program cannot be overwritten, but it can be replaced
done
find etc -type f | while read -r file; do
  mkdir -p "/${file%/*}"
  [ -e "/$file" ] || [ -L "/$file" ] || cat "$file" >"/$file"
done
sh scripts/configure.sh
echo "Countersign is installed. On a new machine, continue with: countersign init"
