package agent

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
)

var errExpiredToken = fmt.Errorf("%w: %w", identity.ErrUnauthenticated, identity.ErrWrongTime)

const (
	claimsOfPod = `"kubernetes.io": {"pod": {"name": "web-0", "uid": "u"}}`
	claimsOfJob = `"sub": "job"`
)

func unsignedToken(claims string, left time.Duration) string {
	payload := fmt.Appendf(nil, `{"exp": %d, %s}`, time.Now().Add(left).Unix(), claims)
	return "e30." + base64.RawURLEncoding.EncodeToString(payload) + ".c2ln"
}

// The sidecar's stream stays open here. It hears the members' answer when it shows its token again.
func TestSidecarWithARejectedToken(t *testing.T) {
	for name, c := range map[string]struct {
		claims string
		left   time.Duration
		answer error
		stops  bool
	}{
		"a pod's account was deleted":             {claimsOfPod, time.Hour, identity.ErrUnauthenticated, true},
		"a pod is gone, and its token expired":    {claimsOfPod, time.Second, identity.ErrUnauthenticated, true},
		"a pod's token has only expired":          {claimsOfPod, time.Second, errExpiredToken, false},
		"the members' clocks are wrong":           {claimsOfPod, time.Hour, errExpiredToken, false},
		"the API server is down":                  {claimsOfPod, time.Hour, errWithheld, false},
		"a job's token is rejected":               {claimsOfJob, time.Hour, identity.ErrUnauthenticated, true},
		"a job's token has expired":               {claimsOfJob, time.Second, errExpiredToken, false},
		"a job's token expired, and its key left": {claimsOfJob, time.Second, identity.ErrUnauthenticated, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w, token := newPodWorld(t), unsignedToken(c.claims, c.left)
				w.token.Store(token)
				w.grant(token, web())
				a := run(t, w.cfg)
				s := watchUpdates(t, a.Agent, w.caller)
				s.next()

				w.locked(func() { w.followErr = c.answer })
				time.Sleep(podMove + time.Second)
				if !c.stops {
					s.quiet()
					current(t, a.Agent, w.caller)
					return
				}
				s.end(identity.ErrDenied)
				if _, _, err := a.Identify(t.Context(), w.caller); !errors.Is(err, identity.ErrDenied) {
					t.Errorf("a reader of secrets gets %v, want a denial", err)
				}

				w.token.Store("replaced")
				w.grant("replaced", web())
				w.locked(func() { w.followErr = nil })
				time.Sleep(time.Minute)
				current(t, a.Agent, w.caller)
			})
		})
	}
}

func TestSidecarStopsWhenACallIsRejected(t *testing.T) {
	for name, call := range map[string]func(context.Context, *podWorld, *running) error{
		"a JWT-SVID": func(ctx context.Context, w *podWorld, a *running) error {
			_, err := a.FetchJWT(ctx, w.caller, []string{"db"}, spiffeid.ID{})
			return err
		},
		"a secret": func(ctx context.Context, w *podWorld, a *running) error {
			return a.Ask(ctx, w.caller, 0, false, 0,
				func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error) {
					return 0, api.ToStatus(identity.ErrUnauthenticated)
				})
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w, a, first, other := sidecarAtFirstOfTwo(t)
				failWeb(identity.ErrUnauthenticated, first, other)
				expectWorkloads := func(want int) {
					t.Helper()
					if call(t.Context(), w, a) == nil {
						t.Fatal("the call has succeeded")
					}
					synctest.Wait()
					if got := a.Status().Workloads; got != want {
						t.Fatalf("the sidecar serves %d workloads, want %d", got, want)
					}
				}
				expectWorkloads(1) // the members accept its current token

				time.Sleep(5 * time.Second) // for the cached refusal
				w.locked(func() { w.followErr = identity.ErrUnauthenticated })
				expectWorkloads(0)
			})
		})
	}
}
