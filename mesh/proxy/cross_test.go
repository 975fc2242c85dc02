package proxy

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/hex"
	"testing"
)

func TestAPeerDoesNotRestOnTheRootThatCrossSignedItsOwn(t *testing.T) {
	w, old := newWorld(t), newAuthority("example.org")
	w.SetIdentity(w.ca.issue(db), bundles(w.ca, old))
	w.setRules(allow(web))
	svid := w.ca.issue(web)
	cross := must(x509.CreateCertificate(rand.Reader, w.ca.cert, old.cert, w.ca.key.Public(), old.key))
	svid.Certificates = append(svid.Certificates, must(x509.ParseCertificate(cross)))
	w.SetRevoked([]string{hex.EncodeToString(old.cert.SubjectKeyId)})
	w.through(w.dialTLS(w.tlsWith(svid)))
	w.wantRefusal(w.tlsWith(old.issue(web)))
	w.SetRevoked([]string{hex.EncodeToString(w.ca.cert.SubjectKeyId)})
	w.wantRefusal(w.tlsWith(svid))
}
