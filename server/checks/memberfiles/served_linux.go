package memberfiles

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// ExamineServed reports the certificate that a listener serves, if it has expired or soon will. leaf may be nil.
// certFile is the file from which the listener loads its certificate, or empty if the member renews it by itself.
func (f Files) ExamineServed(x *Report, listener, certFile string, leaf *x509.Certificate) {
	if leaf == nil {
		return
	}
	// An SVID is renewed halfway between its signing and its expiry. If the backdating counted as part of its lifetime,
	// a very short SVID would seem overdue before that.
	signed := *leaf
	signed.NotBefore = leaf.NotBefore.Add(identity.Backdate)
	what, ended := finding.DescribeExpiry(&signed, x.Now)
	// An SVID has no subject to quote.
	what = strings.TrimPrefix(what, `"" `)
	if what == "" || beginsWith(certFile, leaf) { // ExamineCertificates reports the file
		return
	}
	severity := severityWarning
	if ended {
		severity = severityError
	}
	todo := "the member should have renewed this certificate by now. Look for the reason in the member's log"
	if certFile != "" {
		todo = "the member cannot load a newer certificate from " + certFile + ". Make sure that the member can " +
			"read that file and the matching key. The member's log has the error"
	}
	x.Put(finding.Finding{
		Severity: severity,
		Subject:  place.Member(f.Config.Name),
		Problem:  "the certificate " + what + ", and the member still serves it on the port of the setting " + listener,
		Remedy:   todo,
	})
}

func beginsWith(certFile string, leaf *x509.Certificate) bool {
	if certFile == "" {
		return false
	}
	raw, err := input.ReadFile(certFile, input.MaxBytes)
	if err != nil {
		return false
	}
	blocks, _ := certfile.Blocks(raw) // ExamineCertificates reports damage
	return len(blocks) > 0 && bytes.Equal(blocks[0].Bytes, leaf.Raw)
}

// examineServedChain reports the CA certificates that a listener sends after its own. An expired one is only a warning,
// because a client may know another path to a root.
func (f Files) examineServedChain(x *Report, file config.CertificateFile, blocks []certfile.Block) {
	served := []string{"public.tls.cert_file", "vault_api.cert_file", "acme_server.cert_file"}
	if len(blocks) == 0 || !slices.Contains(served, file.Setting) {
		return
	}
	for _, b := range blocks[1:] {
		cert, err := x509.ParseCertificate(b.Bytes)
		if err != nil {
			continue
		}
		if what, _ := finding.DescribeExpiry(cert, x.Now); what != "" {
			x.Put(finding.Finding{
				Severity: severityWarning,
				Subject:  f.at(file.Path),
				Problem: fmt.Sprintf("the CA certificate %s (%s, line %d), and the member serves it as part of its "+
					"chain", what, file.Setting, b.Line),
				Remedy: "put a current chain from your CA into the file. The member reloads it without a restart",
			})
		}
	}
}
