package admission

import (
	"context"
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/failures"
	"countersign.io/countersign/server/servertest"
)

// namedTokens takes a token for the name of its service account.
type namedTokens struct{}

func (namedTokens) VerifyToken(_ context.Context, _ rpc.Kind, token []byte) (*kube.Claims, error) {
	if string(token) == "forged" {
		return nil, identity.ErrUnauthenticated
	}
	return &kube.Claims{Cluster: "main", NodeName: "n", Namespace: "ns", ServiceAccount: string(token)}, nil
}

// podCall is both the Node API and the stream of a pod's call to it.
type podCall struct {
	nodev1.NodeServer
	nodev1.Node_AttestServer
	t       *testing.T
	service *Service
	token   string
}

func (c podCall) Attest(stream nodev1.Node_AttestServer) error { return c.service.Attest(stream) }

func (c podCall) Renew(ctx context.Context, req *nodev1.RenewRequest) (*nodev1.AgentSVID, error) {
	return c.service.Renew(ctx, req)
}

func (c podCall) Context() context.Context { return c.t.Context() }

func (c podCall) Recv() (*nodev1.AttestRequest, error) {
	_, key := servertest.NewKey(c.t)
	return &nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: &nodev1.AttestRequest_Begin{
		PublicKey: key, Evidence: &nodev1.AttestRequest_Begin_KubeToken{KubeToken: c.token},
	}}}, nil
}

func TestOnlyVerifiedCallersReachTheCheck(t *testing.T) {
	m := servertest.NewMember(t)
	s := New(Config{Self: m.Self, State: m.State, Ready: m.Ready, Issuer: namedTokens{}})
	for token, want := range map[string]string{"agent": checks.Warning, "web": checks.Notice, "forged": ""} {
		tracker := failures.New(failures.Config{
			State: m.State, HomeCluster: "main", HomeAccounts: []string{"ns/agent", "ns/forged"}, Uptime: m.Uptime,
		})
		call := podCall{t: t, service: s, token: token}
		for range 3 {
			m.Now = m.Now.Add(20 * time.Second)
			if tracker.Observe(call).Attest(call) == nil {
				t.Fatal("the pod was admitted, want a refusal because its cluster is not registered")
			}
		}
		var x checks.Report
		tracker.Examine(t.Context(), &x)
		got := ""
		for _, f := range x.Findings {
			got += f.Severity
		}
		if got != want {
			t.Errorf("%s: found %v, want %q", token, x.Findings, want)
		}
	}
}

// The member's CA has no authority, so every renewal fails.
func TestFailingRenewalsReachTheCheck(t *testing.T) {
	for name, c := range map[string]struct {
		unready  error
		age      time.Duration
		warnings int
	}{
		"cannot sign":                {nil, 0, 1},
		"member is starting":         {identity.ErrUnavailable, 0, 0},
		"instance must attest again": {nil, instanceTokenAge, 0},
	} {
		m := servertest.NewMember(t)
		s := New(Config{Self: m.Self, State: m.State, CA: m.CA, Ready: func() error { return c.unready }})
		tracker := failures.New(failures.Config{State: m.State, Uptime: m.Uptime})
		agent := m.Instance("i")
		agent.AttestedAt = m.Now.Add(-c.age)
		ctx := rpc.WithCall(t.Context(), rpc.Call{Agent: &agent})
		_, key := servertest.NewKey(t)
		observed := tracker.Observe(podCall{service: s})
		for range 3 {
			m.Now = m.Now.Add(time.Minute)
			if _, err := observed.Renew(ctx, &nodev1.RenewRequest{PublicKey: key}); err == nil {
				t.Fatalf("%s: the SVID was renewed, want an error", name)
			}
		}
		var x checks.Report
		tracker.Examine(t.Context(), &x)
		if len(x.Findings) != c.warnings || (c.warnings > 0 && x.Findings[0].Severity != checks.Warning) {
			t.Errorf("%s: found %v, want %d warnings", name, x.Findings, c.warnings)
		}
	}
}
