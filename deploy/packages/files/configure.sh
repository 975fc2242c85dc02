#!/bin/sh
# Runs after the files are in place: as postinst of the .deb, as %post of the .rpm, and at the end of install.sh.
# It enables and starts nothing, because a member's first start begins a cluster.
set -e
case "${1:-}" in abort-*) exit 0 ;; esac

# Up to 0.11.0, a proxy's outbound TCP listener admitted only the proxy's own user by default. Now the proxy must be
# told, or it fails at its next start, which may be a reboot weeks after the upgrade. The empty variable means what the
# default did. It does not go into proxy-USER.env, which would override the administrator's drop-ins, and which a
# playbook may rewrite. The drop-in's name sorts before theirs.
keep_proxy_users() {
  units=/etc/systemd/system
  for found in /etc/countersign/proxy-?*.env $units/countersign-proxy@?*.service.d \
    $units/*.wants/countersign-proxy@?*.service; do
    [ -e "$found" ] || [ -L "$found" ] || continue
    unit=countersign-proxy@$(basename "$found" | sed -E 's/^(countersign-proxy@|proxy-)//; s/\.(env|service(\.d)?)$//').service
    dropin=$units/$unit.d/00-users.conf
    [ ! -e "$dropin" ] || continue
    # A drop-in would override the administrator's own copy of the unit.
    ! grep -qs '^[^#]*COUNTERSIGN_ALLOW_USERS' "$units/$unit" $units/countersign-proxy@.service || continue
    [ -d "${dropin%/*}" ] || install -d -m 755 "${dropin%/*}"
    printf '%s\n' "# Written by an upgrade, so that outbound TCP listeners still admit only the proxy's own user." \
      '# docs/reference/upgrade-notes.md says when to delete it.' '[Service]' 'Environment=COUNTERSIGN_ALLOW_USERS=' \
      >"$dropin.new"
    chmod 644 "$dropin.new"
    mv "$dropin.new" "$dropin"
    echo "countersign: a proxy must now say who may use its outbound TCP listeners. $dropin keeps today's rule" >&2
  done
}
# This happens once, so that later units must choose. A first installation has no user yet, and nothing to keep.
if [ ! -e /etc/countersign/proxies.upgraded ]; then
  ! getent passwd countersign >/dev/null || keep_proxy_users
  install -D -m 644 /dev/null /etc/countersign/proxies.upgraded
fi

for user in countersign countersign-agent; do
  getent group $user >/dev/null || groupadd --system $user
  getent passwd $user >/dev/null ||
    useradd --system --gid $user --home-dir /var/lib/$user --no-create-home \
      --shell "$(command -v nologin || echo /bin/false)" --comment Countersign $user
done

# The package manager does not know this directory, so a purge keeps the backups.
backups=/var/lib/countersign-backup
[ -e $backups ] || [ -L $backups ] || install -d -o countersign -g countersign -m 700 $backups

bin=${COUNTERSIGN_BINDIR:-/usr/bin}
if [ "$bin" = /usr/bin ] && [ -e /usr/local/bin/countersign ]; then
  echo "countersign: /usr/local/bin/countersign hides the program of this package on the PATH. Remove it" >&2
fi

# Earlier packages ran the agent as the member's user, with the right to read every file. The functions below move such
# an agent to its own user. Where it or a workload would be locked out, a drop-in keeps the old setting, and
# countersign check warns of it. systemd gives /var/lib/countersign-agent to the new user at the agent's next start, so
# until then this can run again.
dropins=/etc/systemd/system/countersign-agent.service.d
owner() { stat -c %U "$1" 2>/dev/null || true; }
as_agent() {
  user=countersign-agent
  [ ! -e $dropins/10-shared-user.conf ] || user=countersign
  chroot --userspec=$user:$user / "$@"
}
# paths lists the absolute paths that a configuration file names.
paths() {
  (cd /etc/countersign && sed 's/^ *#.*//; s/ #.*//; s|:///|:/|g' "$1") 2>/dev/null |
    grep -oE "\"/[^\"]*|'/[^']*|[ :=]/[^/,}][^,}]*" | sed 's/^.//; s/[[:space:]/]*$//' | grep . || true
}
member_paths() {
  paths server.yaml
  grep -s shared_file /etc/countersign/server.yaml | paths - | while read -r shared; do paths "$shared"; done
}

# keep takes a drop-in's name, the reason for it, and its settings.
keep() {
  [ ! -e "$dropins/$1" ] || return 0
  install -d -m 755 $dropins
  printf '# Written by an upgrade, because %s.\n# docs/reference/upgrade-notes.md says when to delete it.\n[Service]\n%b\n' \
    "$2" "$3" >"$dropins/$1.new"
  chmod 644 "$dropins/$1.new"
  mv "$dropins/$1.new" "$dropins/$1"
  echo "countersign: the agent can still read a member's keys on this machine, because $2. See $dropins/$1" >&2
}
keep_user() { keep 10-shared-user.conf "$1" 'User=countersign\nGroup=countersign'; }
keep_reading() {
  keep 10-read-all.conf "$1" 'CapabilityBoundingSet=CAP_DAC_READ_SEARCH\nAmbientCapabilities=CAP_DAC_READ_SEARCH'
}

# named lists the files that agent.yaml names, those that the agent keeps beside its key, and their folders.
named() {
  paths agent.yaml | while read -r path; do
    printf '%s\n' "$path" "$path.lock" "$path.compromised" "$path.address" "$path.private" "${path%/*}"
  done
}
# agent_files lists those that the member's user owns, and that no unit takes care of.
agent_files() {
  named | while read -r file; do
    case $file in
      /etc/countersign | /run/countersign | /run/countersign/agent | /run/countersign/agent.sock) ;;
      /var/lib/countersign-agent | /var/lib/countersign-agent/* | /run/countersign-agent | /run/countersign-agent/*) ;;
      *) [ "$(owner "$file")" != countersign ] || echo "$file" ;;
    esac
  done
}

migrate_files() {
  if grep -qs '^[^#]*broker:' /etc/countersign/agent.yaml; then
    keep_user "brokers open their socket as the group countersign"
  fi
  agent_files | while read -r file; do
    { echo /var/lib/countersign && echo /run/countersign/admin.sock && member_paths; } | while read -r used; do
      case $used/ in "$file"/*) keep_user "the member uses $file too" ;; esac
      case $file in "$used"/*) keep_user "$file is in a directory of the member" ;; esac
    done
    # Anything else in the folder of such a file may be the member's, even if server.yaml does not name it.
    [ -d "$file" ] && ! paths agent.yaml | grep -qxF -- "$file" || continue
    find "$file" -mindepth 1 -maxdepth 1 | while read -r other; do
      named | grep -qxF -- "$other" || keep_user "$file holds $other, which may be the member's"
    done
  done
  [ ! -e $dropins/10-shared-user.conf ] || return 0
  ! grep -qs '^User=' $dropins/*.conf /etc/systemd/system/countersign-agent.service || return 0
  agent_files | while read -r file; do
    chown -hR --from=countersign countersign-agent "$file"
    echo "countersign: $file now belongs to the agent's own user, countersign-agent" >&2
  done
}

migrate_capabilities() {
  { echo /etc/countersign/agent.yaml && paths agent.yaml; } | while read -r file; do
    case $file in /run/countersign/* | /run/countersign-agent/* | /var/lib/countersign-agent/*) continue ;; esac
    [ ! -f "$file" ] || as_agent test -r "$file" || keep_reading "its user cannot read $file"
  done
  if [ -d /var/lib/kubelet/pods ] || grep -qs 'kubernetes\.io~' /proc/mounts; then
    keep_reading "it may have to read the tokens of pods"
  fi
  # Only a member knows which programs the entries name. With the socket's former path, the command tries both.
  if ! entries=$("$bin/countersign" entry list -o json --socket /run/countersign/admin.sock 2>/dev/null); then
    keep_reading "no member here could tell whether entries name programs that only their owners can open"
    return
  fi
  case $entries in *'"unix:sha256:'*) keep_reading "an entry selects a program by its hash" ;; esac
  printf '%s\n' "$entries" | sed -n 's/.*"unix:path:\([^"]*\)".*/\1/p' | while read -r program; do
    [ ! -e "$program" ] || as_agent test -e "$program" || keep_reading "an entry names $program, in a private directory"
  done
}

if [ "$(owner /var/lib/countersign-agent)" != countersign-agent ] && [ ! -e $dropins/10-shared-user.conf ]; then
  migrate_files
  [ "$(owner /var/lib/countersign-agent)" != countersign ] || migrate_capabilities
fi

[ -d /run/systemd/system ] || exit 0
# systemd would make it at the first start, but a restore comes before that.
[ -e /var/lib/countersign ] || install -d -o countersign -g countersign -m 700 /var/lib/countersign
systemctl daemon-reload

# restart takes a program, whose unit has the same name, and the name of its configuration file.
restart() {
  # try-restart would skip a service that waits for its cluster.
  case $(systemctl is-active "$1.service" || true) in active | activating) ;; *) return 0 ;; esac
  # A unit of the administrator's may have the same name, and run another program or read another file.
  start=$(systemctl show -p ExecStart "$1.service")
  case $start in *"path=$bin/$1 "*) ;; *) return 0 ;; esac
  policy=0
  [ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d "$1" restart || policy=$?
  if [ "$policy" = 101 ]; then
    echo "countersign: policy-rc.d forbids a restart, so $1 still runs the old release. Run: systemctl restart $1" >&2
  elif [ -z "${start##*" /etc/countersign/$2 "*}" ] && ! "$bin/$1" config check "/etc/countersign/$2" >/dev/null; then
    echo "countersign: $1 still runs the old release. Fix /etc/countersign/$2, then run: systemctl restart $1" >&2
  else
    systemctl restart --no-block "$1.service" # a wait for the cluster must not hold up the package manager
  fi
}
# countersign-proxy@ and countersign-files@ keep running, because their restart would disturb the applications.
restart countersign server.yaml
restart countersign-agent agent.yaml
