package push

import (
	"context"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/nodecerts"
)

func TestAskingForNodeCertificates(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		connect := func(name string, has *bool) *peer {
			return r.connectWith(name, &nodev1.Hello{HasCertificate: has})
		}
		good, large, silent := connect("good", new(true)), connect("large", new(true)), connect("silent", new(true))
		joined, sidecar := connect("joined", new(false)), connect("sidecar", nil)
		show := func(p *peer, size int) {
			answer := &nodev1.NodeCertificate{Chain: [][]byte{make([]byte, size)}}
			p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Certificate{Certificate: answer}}
		}
		show(joined, 1) // nobody has asked

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		result := make(chan []nodecerts.Answer)
		go func() { result <- r.NodeCertificates(ctx) }()
		for p, want := range map[*peer]bool{good: true, large: true, silent: true, joined: false, sidecar: false} {
			if asked := p.next().GetShowCertificate() != nil; asked != want {
				t.Errorf("agent %s was asked: %t, want %t", p.name, asked, want)
			}
		}
		show(good, 1)
		show(large, rpc.MaxGuestMessage)
		got := map[string]*nodev1.NodeCertificate{}
		for _, a := range <-result {
			got[a.Agent] = a.Certificate
		}
		if len(got) != 3 || len(got["good"].GetChain()) != 1 || got["large"].GetError() == "" || got["silent"] != nil {
			t.Errorf("got the answers %v, want a chain, an error and an empty one", got)
		}
	})
}
