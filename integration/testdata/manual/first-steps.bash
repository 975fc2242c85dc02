# The README's first steps, without root. make test runs them.
mkdir -m 755 bin
ln -s "$WORK/bin" bin/dev
@page README.md
start 'bin/dev/countersign dev' # TestMakeDev runs the page's make dev, which ends with this command
says 'Ctrl-C'
@one bin/dev/countersign-agent fetch x509
says spiffe://dev.test/user/
@all bin/dev/countersign
@one export SPIFFE_ENDPOINT_SOCKET
one 'bin/dev/countersign-agent fetch x509'

# A second one finds free ports, and the commands that it prints reach it instead of the first.
first=$job
start 'bin/dev/countersign dev --data "a b" --trust-domain second.test'
says 'Ctrl-C'
one "set -e; $(grep '^  ' "$out")"
says 'spiffe://second.test/user/'
says 'Trust domain: +second.test'
stop
stop $first

# It starts again on its data with the default ports.
start 'bin/dev/countersign dev --data "a b" --trust-domain second.test'
says 'Ctrl-C'
one "set -e; $(grep '^  ' "$out")"
stop
