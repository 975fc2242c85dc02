package federation

import (
	"crypto/x509"
	"errors"
	"net/http"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/bundlesize"
)

func TestFetchDropsExpiredRoots(t *testing.T) {
	for name, row := range map[string]struct {
		live, expired, want int
		err                 error
	}{
		"some have expired":         {live: 2, expired: 2, want: 2},
		"all have expired":          {expired: 2, want: 2},
		"all are revoked":           {},
		"expired ones do not count": {live: bundlesize.MaxKeys, expired: 1, want: bundlesize.MaxKeys},
		"too many are valid":        {live: bundlesize.MaxKeys + 1, err: identity.ErrInvalid},
	} {
		p, key := newPartner(t, "partner.org"), newKey(t)
		published := &identity.Bundle{}
		for i := range row.live + row.expired {
			root := &x509.Certificate{IsCA: true, BasicConstraintsValid: true}
			if i < row.expired {
				root.NotAfter = time.Now().Add(-time.Minute)
			}
			published.X509 = append(published.X509, p.sign(root, nil, key, key).Raw)
		}
		raw, err := Marshal(published, time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		serve := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(raw) })
		f := p.relationship(identity.ProfileWeb, p.other(serve, p.svid(p.endpointID())))
		b, err := p.client().Fetch(t.Context(), f)
		if !errors.Is(err, row.err) {
			t.Errorf("%s: got the error %v, want %v", name, err, row.err)
		}
		if err == nil && len(b.X509) != row.want {
			t.Errorf("%s: got %d roots, want %d", name, len(b.X509), row.want)
		}
	}
}
