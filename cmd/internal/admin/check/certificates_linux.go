package check

import (
	"crypto/x509"
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/server/checkup"
)

// examineCertificates reports damaged blocks in the certificate files, and certificates that have expired or soon will.
func examineCertificates(r *Report, c *localConfig, now time.Time) {
	r.Examined = append(r.Examined, "certificates")
	for _, f := range c.CertificateFiles() {
		raw, err := input.Read(f.Path)
		if err != nil {
			continue // the member reports a missing file if it needs it
		}
		blocks, _ := certfile.Blocks(raw)
		if _, err := certfile.Parse(raw); err != nil {
			r.Add(Warning, "certificates", f.Path, f.Setting+": "+err.Error(),
				"correct the file, and restart the member")
		}
		if !strings.HasPrefix(f.Setting, "ca.upstream.disk.") {
			examineExpiry(r, f, blocks, now)
			continue
		}
		lasts := false // whether some root remains valid and can succeed an expiring one
		for _, b := range blocks {
			if cert, err := x509.ParseCertificate(b.Bytes); err == nil && strings.HasSuffix(f.Setting, "roots_file") {
				what, _ := checkup.Ending(cert, now)
				lasts = lasts || what == ""
			}
		}
		for _, b := range blocks {
			cert, err := x509.ParseCertificate(b.Bytes)
			if err != nil {
				continue
			}
			switch what, ended := checkup.Ending(cert, now); {
			case ended:
				r.Add(Warning, "certificates", f.Path, fmt.Sprintf("the certificate %s (%s, line %d)",
					what, f.Setting, b.Line),
					"remove the expired certificate from the file, because some programs reject a bundle that "+
						"contains one")
			case what != "" && lasts:
				r.Add(Notice, "certificates", f.Path,
					fmt.Sprintf("the certificate %s (%s, line %d). All certificates issued under it stop working then",
						what, f.Setting, b.Line),
					"remove the certificate from the file once it has expired")
			case what != "":
				r.Add(Warning, "certificates", f.Path,
					fmt.Sprintf("the certificate %s (%s, line %d). All certificates issued under it stop working then",
						what, f.Setting, b.Line),
					"add the replacement certificate to the file, and remove the old one once it has expired")
			}
		}
	}
}

// examineExpiry reports the expiry of the member's own certificate, or of the last root in a trust file. Only the last
// root counts, because system bundles contain old ones.
func examineExpiry(r *Report, f config.CertificateFile, blocks []certfile.Block, now time.Time) {
	own := strings.HasSuffix(f.Setting, ".cert_file")
	todo := "put the replacement certificate into the file, and restart the member"
	if own {
		todo = "replace the certificate and its key. The member reloads both without a restart"
	}
	var last *x509.Certificate
	for _, b := range blocks {
		if cert, err := x509.ParseCertificate(b.Bytes); err == nil &&
			(last == nil || !own && cert.NotAfter.After(last.NotAfter)) {
			last = cert
		}
	}
	if last == nil {
		return
	}
	switch what, ended := checkup.Ending(last, now); {
	case ended:
		r.Add(Error, "certificates", f.Path, "the certificate "+what+" ("+f.Setting+")", todo)
	case what != "":
		r.Add(Warning, "certificates", f.Path, "the certificate "+what+" ("+f.Setting+")", todo)
	}
}
