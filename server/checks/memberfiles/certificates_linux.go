package memberfiles

import (
	"crypto/x509"
	"fmt"
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/server/checks/finding"
)

// ExamineCertificates reports damaged blocks in the certificate files, and certificates that have expired or soon will.
func (f Files) ExamineCertificates(x *Report) {
	for _, file := range f.Config.CertificateFiles() {
		raw, err := input.ReadFile(file.Path, input.MaxBytes)
		if err != nil {
			continue // the member reports a missing file if it needs it
		}
		blocks, _ := certfile.Blocks(raw)
		if _, err := certfile.Parse(raw); err != nil {
			x.Put(finding.Finding{
				Severity: severityWarning,
				Subject:  f.at(file.Path),
				Problem:  file.Setting + ": " + err.Error(),
				Remedy:   "correct the file, and restart the member",
			})
		}
		if !strings.HasPrefix(file.Setting, "ca.upstream.disk.") {
			f.examineExpiry(x, file, blocks)
			f.examineServedChain(x, file, blocks)
			continue
		}
		lasts := false // whether some root remains valid and can succeed an expiring one
		for _, b := range blocks {
			cert, err := x509.ParseCertificate(b.Bytes)
			if err == nil && strings.HasSuffix(file.Setting, "roots_file") {
				what, _ := finding.DescribeExpiry(cert, x.Now)
				lasts = lasts || what == ""
			}
		}
		for _, b := range blocks {
			cert, err := x509.ParseCertificate(b.Bytes)
			if err != nil {
				continue
			}
			switch what, ended := finding.DescribeExpiry(cert, x.Now); {
			case ended:
				x.Put(finding.Finding{
					Severity: severityWarning,
					Subject:  f.at(file.Path),
					Problem:  fmt.Sprintf("the certificate %s (%s, line %d)", what, file.Setting, b.Line),
					Remedy: "remove the expired certificate from the file, because some programs reject a bundle " +
						"that contains one",
				})
			case what != "" && lasts:
				x.Put(finding.Finding{
					Severity: severityNotice,
					Subject:  f.at(file.Path),
					Problem: fmt.Sprintf("the certificate %s (%s, line %d). All certificates issued under it stop "+
						"working then", what, file.Setting, b.Line),
					Remedy: "remove the certificate from the file once it has expired",
				})
			case what != "":
				x.Put(finding.Finding{
					Severity: severityWarning,
					Subject:  f.at(file.Path),
					Problem: fmt.Sprintf("the certificate %s (%s, line %d). All certificates issued under it stop "+
						"working then", what, file.Setting, b.Line),
					Remedy: "add the replacement certificate to the file, and remove the old one once it has expired",
				})
			}
		}
	}
}

// examineExpiry reports the expiry of the member's own certificate, or of the last root in a trust file. Only the last
// root counts, because system bundles contain old ones.
func (f Files) examineExpiry(x *Report, file config.CertificateFile, blocks []certfile.Block) {
	own := strings.HasSuffix(file.Setting, ".cert_file")
	todo := "put the replacement certificate into the file, and restart the member"
	if own {
		todo = "replace the certificate and its key. The member reloads both without a restart"
	}
	var last *x509.Certificate
	for _, b := range blocks {
		if cert, err := x509.ParseCertificate(b.Bytes); err == nil &&
			(last == nil || (!own && cert.NotAfter.After(last.NotAfter))) {
			last = cert
		}
	}
	if last == nil {
		return
	}
	switch what, ended := finding.DescribeExpiry(last, x.Now); {
	case ended:
		x.Put(finding.Finding{
			Severity: severityError,
			Subject:  f.at(file.Path),
			Problem:  "the certificate " + what + " (" + file.Setting + ")",
			Remedy:   todo,
		})
	case what != "":
		x.Put(finding.Finding{
			Severity: severityWarning,
			Subject:  f.at(file.Path),
			Problem:  "the certificate " + what + " (" + file.Setting + ")",
			Remedy:   todo,
		})
	}
}
