package server_test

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
	"countersign.io/countersign/server/servertest/world"
)

// On every path that takes a token, the holder of an SVID must be able to distinguish a token that is invalid only at
// this time from an invalid one.
func TestWrongTimeIsTold(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	_, cert := w.Agent(t, "a1", "node-1")
	agents, guests := w.Dial(t, cert), w.Dial(t, nil)
	_, pub := servertest.NewKey(t)
	expired := w.PodToken(t, world.Pod{Lifetime: -15 * time.Minute})
	for name, row := range map[string]struct {
		token string
		want  bool
	}{
		"expired":            {expired, true},
		"expired and forged": {expired[:len(expired)-8] + "AAAAAAAA", false},
		"expired, and for somebody else": {
			w.PodToken(t, world.Pod{Lifetime: -15 * time.Minute, Audience: "vault"}), false,
		},
		"forged": {w.PodToken(t, world.Pod{})[:200] + "." + strings.Repeat("A", 86), false},
	} {
		ev := &workloadv1.Evidence{Token: row.token}
		one := &workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{PublicKey: pub, Evidence: ev}}}
		_, guest := workloadv1.NewWorkloadClient(guests).IssueX509(servertest.Context(t), one)
		_, jwt := workloadv1.NewWorkloadClient(agents).IssueJWT(servertest.Context(t),
			&workloadv1.IssueJWTRequest{Evidence: ev, Audience: []string{"db"}})
		for way, err := range map[string]error{
			"an agent": api.ErrorFromWire(w.IssueOne(t, agents, ev).Error), "a JWT": api.FromStatus(jwt),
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
