package directory

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/proxy"
)

func TestDestinationFailsClosed(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	for _, w := range []*meshv1.Destination{nil, {Kind: 99}} {
		if d := destinationOf(td, w); d.Kind != proxy.KindRefused || d.Reason == "" {
			t.Errorf("%v: %+v", w, d)
		}
	}
	rules := func(actions ...string) (all []*meshv1.Intention) {
		to := mesh.Service{Name: "db", Namespace: "legacy"}.OutsideID(td)
		for _, action := range actions {
			all = append(all, &meshv1.Intention{Id: action, From: "spiffe://example.org/web", To: to, Action: action})
		}
		return all
	}
	d := destinationOf(td, &meshv1.Destination{Services: []*meshv1.OutsideService{
		{Name: "db.legacy", Rules: rules("allow")},
		{Name: "db.legacy", Rules: rules("allow", "quarantine")},
		{Name: "db.legacy", TooManyRules: true},
		{Name: "no name", Rules: rules("allow")},
	}})
	for i, s := range d.Services {
		if (s.Rules != nil) != (i == 0) {
			t.Errorf("service %d has the rules %v", i, s.Rules)
		}
	}
}

func FuzzRanges(f *testing.F) {
	for _, addr := range strings.Fields("10.0.0.0 10.200.0.1 11.0.0.0 9.0.0.1 ::ffff:10.0.0.1 fd00::1 ::1") {
		f.Add("10.1.0.0/16 fd00::/64 10.0.0.0/24 10.0.0.0/8 192.168.0.1/24", addr)
		f.Add("10.0.0.0/8 damaged", addr)
		f.Add("", addr)
	}
	f.Fuzz(func(t *testing.T, list, text string) {
		addr, err := netip.ParseAddr(text)
		if err != nil {
			return
		}
		texts := strings.Fields(list)
		want := len(texts) == 0
		for _, text := range texts {
			p, err := netip.ParsePrefix(text)
			want = want || err != nil || p.Addr().Is4In6() || p.Contains(addr.Unmap().WithZone(""))
		}
		if got := parseRanges(texts).cover(addr); got != want {
			t.Errorf("%q cover %s: %v", texts, addr, got)
		}
	})
}
