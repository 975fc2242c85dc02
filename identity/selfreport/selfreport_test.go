package selfreport

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

const web = "spiffe://example.org/web"

// Agents and members of 0.11.0 have the same NormalizeTraffic, and reject a whole message if one record fails it.
func TestEveryReportIsValidTraffic(t *testing.T) {
	names := []string{"", "/run/my web", "a\nb\x00\xff", strings.Repeat("é", 999), strings.Repeat("\a", 999)}
	for _, name := range names {
		for _, ended := range []bool{false, true} {
			sent, now := Report{Cause: SecretUnavailable, Name: name, Ended: ended}, time.Now()
			traffic, err := identity.NormalizeTraffic(sent.Traffic(web, now), now)
			got, ok := Of(&traffic.Flow)
			if err != nil || !ok || got.Cause != sent.Cause || got.Ended != ended {
				t.Errorf("%.20q arrives as %+v with the error %v, want its cause and Ended = %t", name, got, err, ended)
			}
			if name == "/run/my web" && got != sent {
				t.Errorf("the report arrives as %+v, want %+v", got, sent)
			}
		}
	}
}

func TestFailedCallIsNoReport(t *testing.T) {
	for _, f := range []identity.Flow{
		{Kind: identity.TrafficFailed, From: web, To: web, Port: 80, Reason: identity.FailedProgram},
		{Kind: identity.TrafficConnection, From: identity.Folded, To: web, Reason: "reload /run/web"},
	} {
		if r, ok := Of(&f); ok {
			t.Errorf("%+v is the report %+v, want none", f, r)
		}
	}
}
