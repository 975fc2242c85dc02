# The functions of the plans. harness/manual.go puts this file before each plan, and explains the lines that begin with @.
set -euo pipefail
chmod 711 "$WORK"
mkdir -m 755 "$WORK/bin" "$WORK/home"
cp -l "$BIN"/countersign{,-agent} "$WORK/bin" 2>/dev/null || cp "$BIN"/countersign{,-agent} "$WORK/bin"
chmod 755 "$WORK"/bin/*
cd "$WORK/home" # all machines share this folder, which saves carrying files between them
PATH=$WORK/bin:$PATH
declare -A filled running
enter=() terminal=$WORK/terminal count=0 machines=0

fail() {
  echo "FAILED: $*"
  tail -n 40 "$out"
  tail -vn 5 "${running[@]}" </dev/null
  exit 1
}

# shell LINE runs a line in the current terminal, which keeps its variables.
shell() {
  exec "${enter[@]}" env HOME="$WORK/home" bash -o pipefail -c \
    'set -a; . "$0" 2>/dev/null; trap '\''export -p >"$0"'\'' EXIT; eval "$1"' "$terminal" "$1" </dev/null >"$out" 2>&1
}
next() { out=$WORK/out.$((++count)); : >"$out"; }

# one, soon, fails and start run a line as the directives of those names do. Plans prepare their world with them.
one() { fails 0 "$1"; }
all() { one "$1"; }
fails() {
  local code=0
  next
  (enter=(timeout --foreground 120 "${enter[@]}") && shell "$2") || code=$?
  [[ ,$1, = *,$code,* ]] || fail "$2: exit code $code, want $1"
  shown || fail "$2: the page shows other output"
}
soon() {
  local deadline=$((SECONDS + 90))
  next
  until (shell "$1") && shown; do
    ((SECONDS < deadline)) || fail "$1: no success in 90 s"
    finish
    sleep 0.2
  done
}
start() {
  next
  (shell "exec $1") &
  job=$!
  running[$job]=$out
  local deadline=$((SECONDS + 90))
  until shown; do
    kill -0 "$job" && ((SECONDS < deadline)) || fail "$1: the page shows other output"
    sleep 0.1
  done
}

# shown checks the last output against the page's, which typed has put into $pattern.
shown() { [ -z "${pattern:-}" ] || [[ $(tr -s '[:space:]' ' ' <"$out") =~ $pattern ]]; }

# stop [JOB] ends the newest job, or the one whose number start has left in $job. It must exit with code 0.
stop() {
  local pid=${1:-$job}
  out=${running[$pid]}
  kill "$pid" && wait "$pid" || fail "a job has ended badly"
  unset "running[$pid]"
}

# finish checks that every job still runs.
finish() {
  local pid
  for pid in "${!running[@]}"; do
    kill -0 "$pid" || fail "the job that writes ${running[$pid]} has ended too early"
  done
}

# says REGEXP waits for a text in the output of the last line. found REGEXP prints the first match.
says() {
  local deadline=$((SECONDS + 90))
  until grep -qE -- "$1" "$out"; do
    [ "${running[${job:-0}]:-}" = "$out" ] && kill -0 "$job" && ((SECONDS < deadline)) || fail "the output lacks $1"
    sleep 0.1
  done
}
found() { grep -oP -m 1 -- "$1" "$out" | sed -n 1p; }

# fill WORD VALUE does what a reader does with a placeholder.
fill() { filled[$1]=$2; }
fill_in() {
  local word text=$1
  for word in "${!filled[@]}"; do
    if [[ $text =~ ^(.*[^A-Z-])"$word"([^A-Z-].*)?$ ]]; then
      text=${BASH_REMATCH[1]}${filled[$word]}${BASH_REMATCH[2]}
    fi
  done
  printf '%s\n' "$text"
}
typed() {
  echo "${SECONDS}s $1: $2"
  local pattern=$3
  "${@:4}" "$(fill_in "$2")"
}
append() { fill_in "$2" | "${enter[@]}" tee -a "$1" >/dev/null; }

# machine NAME [ALIAS...] makes a machine with its own address, host name, /etc, /run and /var/lib. It needs root.
machine() {
  if ((++machines == 1)); then
    ip link add lan type bridge
    ip link set lan up
    echo 127.0.0.1 localhost >"$WORK/hosts"
    # This stands in for ssh: it runs a line on another machine.
    printf '#!/bin/sh\nto=$1; shift\nexec nsenter -t "$(cat %s/$to/pid)" -m -u -n bash -c "$*"\n' "$WORK" >"$WORK/bin/ssh"
    chmod 755 "$WORK/bin/ssh"
  fi
  mkdir "$WORK/$1"
  echo "192.0.2.$machines $1.example.org $*" >>"$WORK/hosts"
  local pid
  read -r pid < <(unshare --mount --uts --net sh -ec '
    hostname "$0"
    mount -t tmpfs -o mode=755 run /run
    mkdir /run/.etc /run/.work
    mount -t overlay -o lowerdir=/etc,upperdir=/run/.etc,workdir=/run/.work etc /etc
    rm -rf /etc/countersign && mkdir /etc/countersign
    touch /etc/hosts && mount --bind "$WORK/hosts" /etc/hosts
    mount -t tmpfs -o mode=755 lib /var/lib # countersign check would report a full disk of the host
    echo $$ && exec sleep infinity' "$1")
  echo "$pid" >"$WORK/$1/pid"
  ip link add "to$machines" master lan up type veth peer name eth0 netns "$pid"
  on "$1"
  one "ip address add 192.0.2.$machines/24 dev eth0 && ip link set eth0 up && ip link set lo up"
}

# on MACHINE [UID] opens a new terminal there.
on() {
  enter=(nsenter -t "$(cat "$WORK/$1/pid")" -m -u -n --wd="$WORK/home" -S "${2:-0}" -G "${2:-0}")
  terminal=$WORK/terminal.$((++count))
  install -o "${2:-0}" /dev/null "$terminal"
}

# configure [YAML...] writes the current machine's server.yaml, and member also starts a member with it.
configure() {
  append /etc/countersign/server.yaml "$(printf '%s\n' 'version: 1' "trust_domain: ${domain:-example.org}" "$@")"
}
member() {
  configure "$@"
  [[ $* == *join_token_file* ]] || one "countersign server allow-new-ca --confirm ${domain:-example.org}"
  start 'countersign server run'
  ready
}
ready() { soon 'curl -fsS 127.0.0.1:8080/ready'; }

# agent MEMBER starts an agent on the current machine, and leaves its ID in $agent.
agent() {
  append /etc/countersign/agent.yaml $'version: 1\nattest: {join_token_file: /etc/countersign/agent-join}'
  one "ssh $1 countersign token create --agent | install -m 600 /dev/stdin /etc/countersign/agent-join"
  start 'countersign-agent run'
  soon 'countersign-agent health'
  one 'cat /run/countersign-agent/state/agent.json'
  agent=$(found 'spiffe://[^"]+')
}

# certificate NAME [ALIAS] writes NAME.pem and NAME.key for that common name, NAME.example.org and the alias, below the
# root ca.pem.
certificate() {
  local new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30)
  [ -e ca.pem ] || "${new[@]}" -subj /CN=ca -keyout ca.key -out ca.pem 2>/dev/null
  "${new[@]}" -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" -CA ca.pem -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:$1.example.org${2:+,DNS:$2}" 2>/dev/null
}

