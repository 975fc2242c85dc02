package proxy

import (
	"io"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
)

type notingCluster struct {
	*cluster
	outcomes chan imports.Outcome
}

func (k notingCluster) NoteCall(_ netip.AddrPort, o imports.Outcome) { k.outcomes <- o }

func TestCallsToImportsAreNoted(t *testing.T) {
	t.Parallel()
	far := newAuthority("far.org")
	for name, row := range map[string]struct {
		edit func(pod, source *world, to *Destination)
		want imports.Outcome
	}{
		"works": {func(*world, *world, *Destination) {}, imports.Worked},
		"no gateway": {func(_, _ *world, to *Destination) {
			to.Via = []string{"127.0.0.1:0"} // nothing can listen there
		}, imports.GatewayDown},
		"the gateway refuses": {func(_, _ *world, to *Destination) {
			to.ServerName = mesh.ServerName
		}, imports.GatewayRefuses},
		"the directory refuses": {func(_, _ *world, to *Destination) {
			*to = Destination{Reason: "no such port"}
		}, imports.NoSuchPort},
		"another ID": {func(_, _ *world, to *Destination) { to.IDs = []string{other} }, imports.WrongName},
		"the caller does not federate": {func(_, source *world, _ *Destination) {
			source.SetIdentity(far.issue("spiffe://far.org/web"), bundles(far))
		}, imports.UnknownDomain},
		"the destination does not federate": {func(pod, source *world, to *Destination) {
			source.SetIdentity(far.issue("spiffe://far.org/web"), bundles(far, pod.ca))
			to.Via = []string{pod.address} // a gateway may lose the alert to the reset that follows it
		}, imports.NotTrusted},
		"no rule": {func(pod, _ *world, _ *Destination) { pod.setRules(deny(web)) }, imports.Refused},
	} {
		t.Run(name, func(t *testing.T) {
			pod, podCluster := newPod(t, "", Limits{})
			podCluster.edit(func() { podCluster.inMesh = true })
			pod.SetStrict(true)
			k, m := newCluster(t)
			noting := notingCluster{k, make(chan imports.Outcome, maxTries)}
			m.Directory, m.Outbound = noting, []net.Listener{listen(t)}
			source := &world{running: start(t, m.Outbound[0], Config{Mesh: m})}
			source.SetIdentity(pod.ca.issue(web), bundles(pod.ca))
			to := &Destination{
				Kind: KindMesh, IDs: []string{db}, Via: []string{startGateway(t, pod.address)},
				ServerName: legacy.GatewayName(5432),
			}
			row.edit(pod, source, to)
			k.set("192.0.2.1:5432", to)
			if row.want == imports.Worked {
				_, program := pod.through(source.dial())
				program.Close()
			} else if c, err := net.Dial("tcp", source.address); err == nil { // the reset may come first
				defer c.Close()
			}
			if got := receive(t, noting.outcomes); got != row.want {
				t.Errorf("got the outcome %d, want %d", got, row.want)
			}
		})
	}
}

func TestALastingCallHasWorked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := notingCluster{outcomes: make(chan imports.Outcome, 3)}
		lasting, givenUp := &importCall{directory: k}, &importCall{directory: k}
		lasting.connected()
		givenUp.connected()
		givenUp.ended(false, net.ErrClosed)
		time.Sleep(2 * acceptedAfter)
		lasting.ended(false, io.ErrUnexpectedEOF)
		if got := <-k.outcomes; got != imports.Worked || len(k.outcomes) > 0 {
			t.Errorf("got the outcome %d and %d more, want only Worked", got, len(k.outcomes))
		}
	})
}
