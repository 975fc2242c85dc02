# An agent and an admin reach three members only through HAProxy. TestLoadBalancer sets $HAPROXY.
for name in ca-1 ca-2 ca-3 ca web; do machine $name; done # ca gets the address that the page names
declare -A members
@page docs/install/load-balancer.md
for name in ca-1 ca-2 ca-3; do
  on $name
@file /etc/countersign/server.yaml, in addition
  if [ $name = ca-1 ]; then
    member
  else
    one 'ssh ca-1 countersign token create --server | install -m 600 /dev/stdin /etc/countersign/join'
    member 'join_token_file: /etc/countersign/join'
  fi
  members[$name]=$job
done
soon 'countersign cluster status | grep -E "Member failures tolerated: +1"'

on ca
one 'mkdir -p /etc/haproxy && rm -f /etc/haproxy/haproxy.cfg' # the host may have HAProxy's package
@file /etc/haproxy/haproxy.cfg
start "$HAPROXY -db -f /etc/haproxy/haproxy.cfg"
soon ': </dev/tcp/127.0.0.1/8443'

on web
one 'for n in 1 2 3; do ip route add unreachable 192.0.2.$n; done'
fails 7 'curl -sS ca-1.example.org:8080/ready'
@file /etc/countersign/agent.yaml, in addition
agent ca-1
one "ssh ca-1 countersign entry create -s agent:id:$agent -s unix:uid:0 --id spiffe://example.org/admin --admin-role reader"
@soon countersign status
one "ssh ca-1 countersign audit query --who $agent"
says 'from=192.0.2.4:'

# Whichever member the agent uses, it gets a new JWT-SVID while that member is down.
for name in ca-1 ca-2 ca-3; do
  stop "${members[$name]}"
  on web
  soon "countersign-agent fetch jwt --audience without-$name"
  on $name
  start 'countersign server run'
  ready
  soon 'countersign cluster status | grep -E "Member failures tolerated: +1"'
done
