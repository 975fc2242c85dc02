//go:build integration

package kube

import (
	"context"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestUpstreamInASecret installs the chart with the manual's values for cert-manager, and renews the Secret as
// cert-manager would. Two pods talk until the first intermediate has expired, and nobody runs a command to help them.
func TestUpstreamInASecret(t *testing.T) {
	harness.Slow(t)
	harness.NeedRoot(t)
	programs := harness.Built(t, harness.BuildStatic)
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Minute)
	defer cancel()
	n, err := harness.StartNode(func(*node.Config) {})
	if err != nil {
		t.Fatal(err)
	}

	values := filepath.Join(t.TempDir(), "values.yaml")
	harness.WriteFile(t, values, []byte(documentedYAML(t, "operate/upstream-ca.md", "name: company-ca}")))
	p := &harness.Play{T: t, Ctx: ctx, NS: "shop", Stage: &harness.Stage{N: n, Installed: node.Installation{
		Countersign: filepath.Join(harness.Bin, "countersign"), Programs: programs, TrustDomain: harness.KubeDomain,
		Members: members, ValuesFile: values, Set: []string{"logFormat=text", "members.config.x509_ttl=1m"},
	}}}
	defer func() {
		if t.Failed() {
			t.Log(p.Explain(ctx, errors.New("the product wrote")))
		}
		n.PowerOff()
	}()
	for _, name := range []string{"countersign", p.NS} {
		p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: " + name + "}\n")
	}

	// The first intermediate must outlast the installation, and the minute or two that a kubelet takes to update a
	// volume.
	company := harness.NewCompanyPKI(t)
	company.Renew(6 * time.Minute)
	first := company.Cert
	writeUpstreamSecret(p, company)
	if err := n.Install(ctx, p.Installed); err != nil {
		t.Fatal(err)
	}
	k := talking(p)
	k.shaken(50)

	company.Renew(12 * time.Hour)
	writeUpstreamSecret(p, company)
	t.Logf("the Secret was renewed %v before its certificate expired", time.Until(first.NotAfter).Round(time.Second))
	for time.Now().Before(first.NotAfter) && !t.Failed() {
		k.shaken(50)
	}
	k.shaken(200)
	t.Logf("%d handshakes, %d SVIDs of the client", k.log.OK, k.log.SVIDs)

	if got, want := mustAdmin(p, "bundle show --format pem"), pemOf(company.Root); strings.TrimSpace(got) != want {
		t.Errorf("the bundle is\n%s\nwant only the company's root\n%s", got, want)
	}
}

// writeUpstreamSecret stores the company's intermediate in cert-manager's layout, in which tls.crt lacks the root.
func writeUpstreamSecret(p *harness.Play, company *harness.CompanyPKI) {
	p.T.Helper()
	encode := func(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }
	key := harness.TextOf(p.T, filepath.Join(company.Dir, "key.pem"))
	p.Apply(fmt.Sprintf(`apiVersion: v1
kind: Secret
metadata: {name: countersign-upstream, namespace: countersign}
type: kubernetes.io/tls
data: {tls.crt: %q, tls.key: %q, ca.crt: %q}
`, encode(pemOf(company.Cert)), encode(key), encode(pemOf(company.Root))))
}

func pemOf(c *x509.Certificate) string {
	return strings.TrimSpace(string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})))
}
