# The README's first steps, without root. make test runs them.
ln -s "$WORK/bin" bin
@page README.md
@start bin/countersign dev
says 'Ctrl-C'
@one bin/countersign-agent fetch x509
says spiffe://dev.test/user/
@all bin/countersign
@one export SPIFFE_ENDPOINT_SOCKET
one 'bin/countersign-agent fetch x509'

# A second one finds free ports, and the commands that it prints reach it instead of the first.
first=$job
start 'bin/countersign dev --data "a b" --trust-domain second.test'
says 'Ctrl-C'
one "set -e; $(grep '^  ' "$out")"
says 'spiffe://second.test/user/'
says 'Trust domain: +second.test'
stop
stop $first

# It starts again on its data with the default ports.
start 'bin/countersign dev --data "a b" --trust-domain second.test'
says 'Ctrl-C'
one "set -e; $(grep '^  ' "$out")"
stop
