package server

import (
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// On every path that takes a token, the holder of an SVID must be able to distinguish a token that is invalid only at
// this time from an invalid one.
func TestWrongTimeIsTold(t *testing.T) {
	w := newWorld(t).start(t)
	w.registerCluster(t)
	_, cert := w.agent(t, "a1", "node-1")
	agents, guests := w.dial(t, cert), w.dial(t, nil)
	_, pub := servertest.NewKey(t)
	expired := w.podToken(t, pod{exp: -15 * time.Minute})
	for name, row := range map[string]struct {
		token string
		want  bool
	}{
		"expired":                        {expired, true},
		"expired and forged":             {expired[:len(expired)-8] + "AAAAAAAA", false},
		"expired, and for somebody else": {w.podToken(t, pod{exp: -15 * time.Minute, aud: "vault"}), false},
		"forged":                         {w.podToken(t, pod{})[:200] + "." + strings.Repeat("A", 86), false},
	} {
		ev := &workloadv1.Evidence{Token: row.token}
		one := &workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{PublicKey: pub, Evidence: ev}}}
		_, guest := workloadv1.NewWorkloadClient(guests).IssueX509(servertest.Context(t), one)
		_, jwt := workloadv1.NewWorkloadClient(agents).IssueJWT(servertest.Context(t),
			&workloadv1.IssueJWTRequest{Evidence: ev, Audience: []string{"db"}})
		for way, err := range map[string]error{
			"an agent": api.ErrorFromWire(w.issueOne(t, agents, ev).Error), "a JWT": api.FromStatus(jwt),
			"a pod by itself": api.FromStatus(guest),
		} {
			if err == nil || errors.Is(err, identity.ErrWrongTime) != row.want {
				t.Errorf("%s, %s: %v", name, way, err)
			}
		}
		if s := status.Convert(guest); strings.HasPrefix(name, "expired") &&
			!strings.Contains(s.Message(), "it has expired") {
			t.Errorf("%s: a stranger is told more than the time: %v", name, guest)
		}
	}
}
