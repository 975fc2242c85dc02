package directory

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
)

func TestOnlyAMemberCallsAnAddressExternal(t *testing.T) {
	to := netip.MustParseAddrPort("192.0.2.1:443")
	for name, c := range map[string]struct {
		strict     bool
		delay      time.Duration
		said, want bool
	}{
		"a strict pod waits":         {true, 10 * time.Second, true, true},
		"a node, or an older member": {true, time.Second, false, false},
		"a permissive pod asks":      {false, time.Second, true, true},
		"a permissive pod gives up":  {false, 10 * time.Second, true, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			d := New(func() spiffeid.TrustDomain { return spiffeid.RequireTrustDomainFromString("example.org") })
			d.OutsideHosts = []mesh.OutsideHost{{Name: "db.example.com", Port: 443}}
			d.ranges.Store(new(parseRanges([]string{"10.0.0.0/16"})))
			d.restricted.Store(c.strict)
			agent := &fakeAgent{responses: make(chan *meshv1.ResolveResponse, 1)}
			go d.cache.Follow(t.Context(), agent)
			time.AfterFunc(c.delay, func() {
				answer := &meshv1.Destination{Kind: meshv1.Destination_KIND_OUTSIDE, External: c.said}
				agent.responses <- &meshv1.ResolveResponse{Answers: []*meshv1.Answer{{
					Key: mesh.Key{Dialled: to}.String(), About: &meshv1.Answer_Destination{Destination: answer},
				}}}
			})
			if got, err := d.Dialled(t.Context(), to, nil); err != nil || got.External != c.want {
				t.Errorf("%s: the answer is %+v (%v), want External: %t", name, got, err, c.want)
			}
		})
	}
}
