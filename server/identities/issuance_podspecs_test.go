package identities_test

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// specPods stands in for the lookups of whole pods. A container's name is the first digit of its ID.
type specPods struct{ world.TestPods }

func withSpecs(c *server.Config) { c.Pods = specPods{c.Pods.(world.TestPods)} }

func (specPods) Container(_ context.Context, _ *kube.Claims, id string) ([]identity.Selector, error) {
	if id[0] == '0' {
		return nil, fmt.Errorf("%w: not listed yet", identity.ErrUnavailable)
	}
	return []identity.Selector{identity.Selector("k8s:container-name:" + id[:1])}, nil
}

func (specPods) VerifyCertificateRequest(_ context.Context, r *identity.PodCertificateRequest) (*kube.Claims, error) {
	switch r.PodName {
	case "gone":
		return nil, fmt.Errorf("%w: the pod is gone", identity.ErrUnauthenticated)
	case "away":
		return nil, fmt.Errorf("%w: the API server at 10.0.0.1 is away", identity.ErrUnavailable)
	}
	return &kube.Claims{
		Cluster: r.Cluster, Namespace: r.Namespace, ServiceAccount: r.ServiceAccount, PodName: r.PodName,
		PodUID: r.PodUID, NodeName: r.NodeName,
	}, nil
}

func TestContainersOfOnePod(t *testing.T) {
	w := world.New(t, withSpecs).Start(t)
	w.RegisterCluster(t, seen)
	_, cert := w.Agent(t, "a1", "node-1")
	conn, token := w.Dial(t, cert), w.PodToken(t, world.Pod{})
	const own, usual = "spiffe://example.org/a", "spiffe://example.org/ns/prod/sa/web"
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:prod", "k8s:container-name:a"}, SpiffeId: own})
	in := func(digit string) *workloadv1.Evidence {
		return &workloadv1.Evidence{Token: token, ContainerId: strings.Repeat(digit, 64)}
	}
	for digit, want := range map[string]string{"a": own, "b": usual, "": usual} {
		r := w.IssueOne(t, conn, in(digit))
		if len(r.Svids) != 1 || r.Svids[0].SpiffeId != want ||
			slices.Contains(r.Selectors, "k8s:container-name:"+digit) != (digit != "") {
			t.Errorf("container %q: got %v, want %s", digit, r, want)
		}
	}
	world.WantError(t, w.IssueOne(t, conn, in("0")), codes.Unavailable, "not listed")
	world.WantError(t, w.IssueOne(t, conn, in("X")), codes.InvalidArgument, "container ID")
	world.WantError(t, w.IssueOne(t, conn, &workloadv1.Evidence{Token: token, Selectors: []string{
		"k8s:container-name:a",
	}}),
		codes.PermissionDenied, "cannot assert")
	// Every container may have the pod's token, so the token alone must not be enough to name a container.
	_, pub := servertest.NewKey(t)
	_, err := workloadv1.NewWorkloadClient(w.Dial(t, nil)).IssueX509(servertest.Context(t),
		&workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{Evidence: in("a"), PublicKey: pub}}})
	servertest.WantCode(t, err, codes.Unauthenticated, "no other evidence")
}

func certificateRequest(t *testing.T, account string) *identity.PodCertificateRequest {
	_, pub := servertest.NewKey(t)
	return &identity.PodCertificateRequest{
		Cluster: world.Cluster, Namespace: "prod", Name: "req-1", PodName: "web-0", PodUID: "uid-1",
		ServiceAccount: account,
		NodeName:       "node-1", PublicKey: pub, MaxLife: 24 * time.Hour,
	}
}

func TestPodCertificate(t *testing.T) {
	w := world.New(t, withSpecs).Start(t)
	w.RegisterCluster(t, seen)
	for _, id := range []string{"first", "second"} {
		w.CreateEntry(t, &adminv1.Entry{
			Selectors: []string{"k8s:sa:two"}, SpiffeId: "spiffe://example.org/" + id,
			X509Ttl: durationpb.New(4 * time.Hour),
		})
	}
	labelEntry(t, w)
	w.Pods.SetFacts("k8s:pod-label:app:db")
	issue := func(req *identity.PodCertificateRequest, path string, life time.Duration) {
		t.Helper()
		svid, err := w.Server.IssuePodCertificate(t.Context(), req)
		w.State.Must(err)
		leaf, err := x509.ParseCertificate(svid.Chain[0])
		w.State.Must(err)
		// The first issuer of a new authority may begin a second later than a backdated certificate would.
		got := leaf.NotAfter.Sub(leaf.NotBefore)
		if leaf.URIs[0].Path != path || got > life || got < life-time.Second ||
			!slices.Equal(leaf.RawSubjectPublicKeyInfo, req.PublicKey) || len(svid.Chain) < 2 {
			t.Errorf("got %s for %v, want %s for %v", leaf.URIs[0], got, path, life)
		}
		all := w.Audit.Find(audit.IssueX509, audit.OK)
		if e := all[len(all)-1]; e.Serial != leaf.SerialNumber.Text(16) || e.RequestID == "" ||
			e.Who.ID != "PodCertificateRequest "+world.Cluster+"/prod/req-1" ||
			!slices.Contains(e.Workload, "k8s:pod-uid:uid-1") {
			t.Errorf("on record: %+v", e)
		}
		for _, a := range w.State.Authorities() {
			if a.Kind == identity.AuthorityX509 && w.Services.Ledger.LiveUntil(a.ID).Before(leaf.NotAfter) {
				t.Error("a rotation would not wait for the certificate")
			}
		}
	}
	issue(certificateRequest(t, "web"), "/ns/prod/sa/web", time.Hour+identity.Backdate)
	req := certificateRequest(t, "two")
	issue(req, "/first", 4*time.Hour+identity.Backdate)
	req.MaxLife = time.Hour
	req.Annotations = map[string]string{identity.PodCertificateIDKey: "spiffe://example.org/second"}
	issue(req, "/second", time.Hour)
	w.Pods.SetFacts("k8s:pod-label:app:web")
	issue(certificateRequest(t, "web"), "/by-label", time.Hour+identity.Backdate)
}

func TestPodCertificateRefusals(t *testing.T) {
	w := world.New(t, withSpecs).Start(t)
	w.RegisterCluster(t, seen)
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:sa:brief"}, SpiffeId: "spiffe://example.org/brief",
		X509Ttl: durationpb.New(time.Minute),
	})
	banned, _ := w.Agent(t, "a2", "node-2")
	_, err := w.Admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: banned.ID})
	w.State.Must(err)
	type request = identity.PodCertificateRequest
	refusals := func() int {
		return len(w.Audit.Find(audit.IssueX509, audit.Refused)) + len(w.Audit.Find(audit.IssueX509, audit.Failed))
	}
	for _, c := range []struct {
		says, denial string // without a denial, the request stays pending
		edit         func(*request)
	}{
		{"is gone", "PodMismatch", func(r *request) { r.PodName = "gone" }},
		{"keyType", "UnsupportedKeyType", func(r *request) { r.PublicKey = nil }},
		{"unknown user annotation", "InvalidUnverifiedUserAnnotations", func(r *request) {
			r.Annotations = map[string]string{"example.com/a": "b"}
		}},
		{"no entry gives the pod", "", func(r *request) {
			r.Annotations = map[string]string{identity.PodCertificateIDKey: "spiffe://example.org/brief"}
		}},
		{"at least an hour", "", func(r *request) { r.ServiceAccount = "brief" }},
		{"is banned", "", func(r *request) { r.NodeName = "node-2" }},
		{"cannot look up the pod", "", func(r *request) { r.PodName = "away" }},
		{"", "", func(*request) { w.Audit.Set(func() { w.Audit.Deaf = servertest.ErrAuditDown }) }},
	} {
		req, before := certificateRequest(t, "web"), refusals()
		c.edit(req)
		svid, err := w.Server.IssuePodCertificate(t.Context(), req)
		denial := ""
		if d, ok := errors.AsType[*identity.PodCertificateDenial](err); ok {
			denial = d.Reason
		}
		if err == nil || svid.Chain != nil || denial != c.denial || !strings.Contains(err.Error(), c.says) ||
			strings.Contains(err.Error(), "10.0.0.1") {
			t.Errorf("got denial %q, %v; want %q, %q", denial, err, c.denial, c.says)
		}
		if c.says != "" && refusals() != before+1 {
			t.Errorf("%q is not on record", c.says)
		}
	}
}
