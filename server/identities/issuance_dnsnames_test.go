package identities_test

import (
	"crypto/x509"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// TestDNSNamesOutsideTheUpstreams: an SVID that violates the upstream's constraints is not issued, and the workload's
// other SVIDs are.
func TestDNSNamesOutsideTheUpstreams(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	u.Permits = []string{"acme.example"}
	u.Rotate(t)
	w.Start(t)
	w.RegisterCluster(t)
	entry := func(path, dns string) *adminv1.Entry {
		return &adminv1.Entry{
			Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org" + path, DnsNames: []string{dns},
		}
	}
	for _, call := range []func() error{
		func() error {
			_, err := w.Admin(t).CreateEntry(servertest.Context(t), entry("/a", "db.other.example"))
			return err
		},
		func() error {
			_, err := adminv1.NewPreviewClient(world.DialWith(t, w.Socket, insecure.NewCredentials())).
				CreateEntry(servertest.Context(t), entry("/a", "db.other.example"))
			return err
		},
	} {
		servertest.WantCode(t, call(), codes.InvalidArgument, `"db.other.example"`, "permits acme.example")
	}
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	issue := func() *workloadv1.X509Result {
		return w.IssueOne(t, conn, &workloadv1.Evidence{Token: w.PodToken(t, world.Pod{})})
	}
	w.CreateEntry(t, entry("/template", "{k8s:sa}.other.example")) // the expanded name is not known yet
	world.WantError(t, issue(), codes.PermissionDenied, `"web.other.example"`, "spiffe://example.org/template")
	w.CreateEntry(t, entry("/good", "{k8s:sa}.acme.example"))
	r := issue()
	if r.Error != nil || len(r.Svids) != 1 || r.Svids[0].SpiffeId != "spiffe://example.org/good" {
		t.Fatalf("the other identity: %v", r)
	}
	if leaf, err := x509.ParseCertificate(r.Svids[0].Leaf); err != nil || len(leaf.DNSNames) != 1 {
		t.Errorf("%v, %v", leaf, err)
	}
}
